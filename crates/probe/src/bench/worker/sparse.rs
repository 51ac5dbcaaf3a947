//! A worker of the sparse benchmark.

use downpour_client::SharedFloats;

use crate::bench::client::{Client, Table, key};
use crate::bench::clock::{now_s, own_cpu_s};
use crate::bench::protocol::{Command, Inbox, Response, SparseSteps, respond};
use crate::bench::workload::{GRADIENT, Sparse, difference};

/// Rows per request when filling or verifying the table.
const CHUNK_ROWS: usize = 20_000;

/// Executes the commands of the sparse benchmark until stdin closes.
pub(super) fn run(
    mut client: Client,
    workload: &Sparse,
    worker: usize,
    inbox: &mut Inbox,
) -> anyhow::Result<()> {
    let floats = workload.ids_per_step * workload.dim as usize;
    let mut steps = Steps {
        workload,
        ids: workload.ids(worker)?,
        keys: Vec::new(),
        rows: vec![0.0; floats],
        gradients: vec![GRADIENT; floats].into(),
    };
    respond(&Response::Ready)?;
    while let Some(command) = client.next_command(inbox)? {
        respond(&match command {
            Command::Fill => {
                fill(&mut client, workload, inbox)?;
                Response::Done
            }
            Command::Steps { count } => Response::Sparse(steps.take(count, &mut client, inbox)?),
            Command::Check { repeats } => {
                Response::Checked { error: check(&mut client, workload, repeats, inbox)? }
            }
            Command::CleanUp => {
                client.clean_up()?;
                Response::Done
            }
        })?;
    }
    Ok(())
}

struct Steps<'a> {
    workload: &'a Sparse,
    ids: Vec<u32>,
    keys: Vec<u64>,
    /// Buffer for the rows of one step.
    rows: Vec<f32>,
    /// Precomputed gradients, shared by all steps.
    gradients: SharedFloats,
}

impl Steps<'_> {
    fn take(
        &mut self,
        count: usize,
        table: &mut impl Table,
        inbox: &Inbox,
    ) -> anyhow::Result<SparseSteps> {
        let dim = self.workload.dim as usize;
        let times = || Vec::with_capacity(count);
        let mut timings = SparseSteps { step_s: times(), push_s: times(), ..Default::default() };
        let cpu_s = own_cpu_s();
        timings.start_s = now_s();
        let mut started = timings.start_s;
        for ids in self.ids.chunks_exact(self.workload.ids_per_step).take(count) {
            inbox.check()?;
            table.unique(ids, &mut self.keys);
            timings.dedup_s += now_s() - started;
            let floats = self.keys.len() * dim;
            table.pull(&self.keys, &mut self.rows[..floats])?;
            let pulled = now_s();
            table.push(&self.keys, &self.gradients.slice(0..floats))?;
            timings.rows += self.keys.len();
            let ended = now_s();
            timings.push_s.push(ended - pulled);
            timings.step_s.push(ended - started);
            started = ended;
        }
        timings.end_s = started;
        timings.cpu_s = own_cpu_s() - cpu_s;
        Ok(timings)
    }
}

/// Returns all `(key, id)` pairs in chunks, each sorted by key.
fn parts(workload: &Sparse) -> impl Iterator<Item = Vec<(u64, u32)>> {
    (0..workload.rows).step_by(CHUNK_ROWS).map(move |first| {
        let end = workload.rows.min(first.saturating_add(CHUNK_ROWS as u32));
        let mut part: Vec<(u64, u32)> = (first..end).map(|id| (key(id), id)).collect();
        part.sort_unstable();
        part
    })
}

fn fill(table: &mut impl Table, workload: &Sparse, inbox: &Inbox) -> anyhow::Result<()> {
    let dim = workload.dim as usize;
    for part in parts(workload) {
        inbox.check()?;
        let keys: Vec<u64> = part.iter().map(|&(key, _)| key).collect();
        let value = |&(_, id): &(u64, u32)| workload.optimizer.initial_gradient(id);
        let gradients: Vec<f32> =
            part.iter().map(value).flat_map(|value| std::iter::repeat_n(value, dim)).collect();
        table.push(&keys, &gradients.into())?;
    }
    Ok(())
}

/// Returns the largest difference between any stored value and its expected value.
fn check(
    table: &mut impl Table,
    workload: &Sparse,
    repeats: u32,
    inbox: &Inbox,
) -> anyhow::Result<f64> {
    let dim = workload.dim as usize;
    let expected = workload.expected(repeats)?;
    let mut rows = vec![0.0; CHUNK_ROWS * dim];
    let mut largest = 0.0f64;
    for part in parts(workload) {
        inbox.check()?;
        let keys: Vec<u64> = part.iter().map(|&(key, _)| key).collect();
        let rows = &mut rows[..keys.len() * dim];
        table.pull(&keys, rows)?;
        for (row, &(_, id)) in rows.chunks_exact(dim).zip(&part) {
            let expected_value = expected[id as usize];
            largest =
                row.iter().map(|&value| difference(value, expected_value)).fold(largest, f64::max);
        }
    }
    Ok(largest)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::bench::workload::{ERROR_MAX, LEARNING_RATE};

    const DIM: usize = 4;

    /// An in-process table.
    #[derive(Default)]
    struct LocalTable {
        rows: BTreeMap<u64, [f32; DIM]>,
        pushes: usize,
        /// Index of the push whose first row is dropped.
        lossy_push: Option<usize>,
    }

    impl Table for LocalTable {
        fn unique(&mut self, ids: &[u32], keys: &mut Vec<u64>) {
            keys.clear();
            keys.extend(ids.iter().map(|&id| key(id)));
            keys.sort_unstable();
            keys.dedup();
        }

        fn pull(&mut self, keys: &[u64], rows: &mut [f32]) -> anyhow::Result<()> {
            for (key, row) in keys.iter().zip(rows.chunks_exact_mut(DIM)) {
                row.copy_from_slice(&self.rows[key]);
            }
            Ok(())
        }

        fn push(&mut self, keys: &[u64], gradients: &SharedFloats) -> anyhow::Result<()> {
            let lost = usize::from(self.lossy_push == Some(self.pushes));
            self.pushes += 1;
            for (key, gradient) in keys.iter().zip(gradients.chunks_exact(DIM)).skip(lost) {
                let row = self.rows.entry(*key).or_default();
                row.iter_mut().zip(gradient).for_each(|(value, by)| *value -= LEARNING_RATE * by);
            }
            Ok(())
        }
    }

    #[test]
    fn check_detects_one_lost_row_update() {
        let workload = Sparse {
            rows: 50,
            steps: 4,
            warm_up: 1,
            ids_per_step: 30,
            ..Sparse::standard(DIM as u32, 1)
        };
        // Push 0 fills the table and push 1 is the warm-up.
        for (lossy_push, is_correct) in [(None, true), (Some(1), false), (Some(9), false)] {
            let mut table = LocalTable { lossy_push, ..LocalTable::default() };
            let inbox = Inbox::idle();
            let floats = workload.ids_per_step * DIM;
            let mut steps = Steps {
                workload: &workload,
                ids: workload.ids(0).expect("generated"),
                keys: Vec::new(),
                rows: vec![0.0; floats],
                gradients: vec![GRADIENT; floats].into(),
            };
            fill(&mut table, &workload, &inbox).expect("filled");
            for count in [workload.warm_up, workload.steps, workload.steps] {
                steps.take(count, &mut table, &inbox).expect("taken");
            }
            assert_eq!(table.pushes, 10);
            let error = check(&mut table, &workload, 2, &inbox).expect("compared");
            assert_eq!(error < ERROR_MAX, is_correct, "{lossy_push:?}: {error}");
        }
    }
}
