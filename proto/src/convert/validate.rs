//! Structural validation of data plane requests, performed before anything else reads them.
//!
//! These checks need no knowledge of the job: IDs are set, lists are strictly increasing, and
//! tensors contain no partial elements. The shard checks whether an update matches its variable,
//! because that outcome is logged.

use downpour_core::id::VariableId;
use downpour_core::model::optimizer::PushRate;
use downpour_core::model::spec::InvalidSpec;
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use downpour_core::protocol::clocks::CLOCK_MAX;
use downpour_core::protocol::marks::PUSH_STEPS_MAX;

use crate::pack::Pack;
use crate::tensor::{KEY_BYTES, Keys};
use crate::{Invalid, v1};

/// Maximum number of variables in one part of a request.
pub const UPDATES_MAX: usize = 65_536;
/// Maximum number of keys that one request looks up or deletes. The shard waits meanwhile.
pub const LOOKUP_KEYS_MAX: usize = 1 << 14;

/// Validates a [`v1::PushRequest`].
///
/// # Errors
/// Returns an error naming the first invalid field.
pub fn push_request(request: &v1::PushRequest) -> Result<(), Invalid> {
    required("job", request.job)?;
    required("session", request.session)?;
    required("incarnation", request.incarnation)?;
    if request.clock > CLOCK_MAX {
        return Err(Invalid::new(
            "clock",
            format!("is {}, which exceeds the limit of {CLOCK_MAX}", request.clock),
        ));
    }
    task_steps(&request.steps)?;
    increasing("parts.shard", request.parts.iter().map(|part| part.shard))?;
    for part in &request.parts {
        required("parts.epoch", part.epoch)?;
        required("parts.sequence", part.sequence)?;
        updates(&part.updates)?;
    }
    Ok(())
}

/// Validates the keys of a deletion or an inspection.
///
/// # Errors
/// Fails if there are none or too many, or if they are not strictly increasing.
pub fn lookup_keys<'a>(field: &'static str, raw: &'a [u8]) -> Result<Keys<'a>, Invalid> {
    let keys = Keys::new(field, raw)?;
    if !(1..=LOOKUP_KEYS_MAX).contains(&keys.len()) {
        let problem = format!("has {} keys, but must have 1 to {LOOKUP_KEYS_MAX}", keys.len());
        return Err(Invalid::new(field, problem));
    }
    Ok(keys)
}

/// Validates the steps of a push, a log record or a contribution.
///
/// # Errors
/// Fails if there are too many.
pub fn task_steps(steps: &[v1::TaskStep]) -> Result<(), Invalid> {
    if steps.len() > PUSH_STEPS_MAX {
        let problem = format!("has {} entries, and the limit is {PUSH_STEPS_MAX}", steps.len());
        return Err(Invalid::new("steps", problem));
    }
    Ok(())
}

/// Validates the updates of a push or a log record.
///
/// # Errors
/// Returns an error naming the first invalid field.
pub fn updates<'a>(updates: impl IntoIterator<Item = &'a v1::Update>) -> Result<(), Invalid> {
    let mut variables = Vec::new();
    for one in updates {
        add_variables("updates", one.pack(), &mut variables)?;
        update(one)?;
    }
    distinct("updates.variable", variables)
}

/// Validates the concatenated updates of several pushes. Each has one variable, which may repeat.
///
/// # Errors
/// Returns an error naming the first invalid field.
pub fn updates_in_order(updates: &[v1::Update]) -> Result<(), Invalid> {
    at_most("updates", updates.len(), UPDATES_MAX)?;
    if updates.iter().any(|update| !update.more_tables.is_empty()) {
        return Err(Invalid::new("more_tables", "must be empty in a snapshot"));
    }
    updates.iter().try_for_each(update)
}

fn update(update: &v1::Update) -> Result<(), Invalid> {
    required("updates.variable", update.variable)?;
    PushRate::from(update).validate().map_err(InvalidSpec::from)?;
    let rows = match &update.body {
        Some(v1::update::Body::Rows(rows)) => rows.keys.len() / KEY_BYTES,
        _ => 0,
    };
    if !update.summaries.is_empty() && update.summaries.len() != rows * FLOAT_BYTES {
        return Err(Invalid::new("updates.summaries", "must have one float per row"));
    }
    if !update.more_tables.is_empty() && update.row_gradients().is_none() {
        return Err(Invalid::new("more_tables", "applies only to row gradients"));
    }
    let value_bytes = if update.compressed { 1 } else { FLOAT_BYTES };
    match &update.body {
        Some(v1::update::Body::Rows(rows)) => row_gradients(update.pack(), rows, value_bytes),
        Some(v1::update::Body::Gradients(dense)) => blocks("updates.gradients", dense, value_bytes),
        Some(_) if update.compressed => {
            Err(Invalid::new("updates.compressed", "applies only to gradients outside a round"))
        }
        Some(v1::update::Body::Values(dense)) => blocks("updates.values", dense, value_bytes),
        Some(v1::update::Body::Assignment(assignment)) => {
            if assignment.steps.is_some_and(|steps| steps > CLOCK_MAX) {
                return Err(Invalid::new("updates.assignment.steps", "is out of range"));
            }
            let keys = Keys::new("updates.assignment.keys", &assignment.keys)?;
            elements("updates.assignment.values", assignment.values.len(), FLOAT_BYTES, keys.len())
        }
        Some(v1::update::Body::Contribution(contribution)) => {
            if contribution.round == 0 || contribution.round > CLOCK_MAX {
                return Err(Invalid::new("updates.contribution.round", "is out of range"));
            }
            match &contribution.body {
                Some(v1::contribution::Body::Rows(rows)) => {
                    row_gradients(update.pack(), rows, value_bytes)
                }
                Some(v1::contribution::Body::Gradients(dense)) => {
                    blocks("updates.gradients", dense, value_bytes)
                }
                None => Err(Invalid::new("updates.contribution.body", "is required")),
            }
        }
        None => Err(Invalid::new("updates.body", "is required")),
    }
}

impl From<&v1::Update> for PushRate {
    fn from(update: &v1::Update) -> Self {
        PushRate {
            scale: update.lr_scale.unwrap_or(1.0),
            epoch: update.epoch,
            steps: update.job_steps,
            samples: update.job_samples,
        }
    }
}

impl v1::Update {
    /// Sets the fields that the primary needs to compute the update's learning rate.
    pub fn set_rate(&mut self, rate: PushRate) {
        (self.lr_scale, self.epoch) = ((rate.scale != 1.0).then_some(rate.scale), rate.epoch);
        self.job_steps = rate.steps;
        self.job_samples = rate.samples;
    }
}

fn row_gradients(
    pack: Pack<'_>,
    rows: &v1::RowGradients,
    value_bytes: usize,
) -> Result<(), Invalid> {
    let keys = pack.validate("updates.rows.keys")?;
    let bytes = rows.gradients.len();
    // A shard must be able to take a table out of a pack without knowing the table.
    if pack.variable_count() > 1 && !bytes.is_multiple_of(keys) {
        return Err(Invalid::new("updates.rows.gradients", "must have rows of one size"));
    }
    elements("updates.rows.gradients", bytes, value_bytes, keys)
}

/// Appends the variables of a pack to those of its part.
fn add_variables(
    field: &'static str,
    pack: Pack<'_>,
    variables: &mut Vec<VariableId>,
) -> Result<(), Invalid> {
    at_most(field, variables.len() + pack.variable_count(), UPDATES_MAX)?;
    variables.extend(pack.starts().map(|(variable, _)| variable));
    Ok(())
}

/// Checks that the variables of a part are set, and that none appears twice.
fn distinct(field: &'static str, mut variables: Vec<VariableId>) -> Result<(), Invalid> {
    // Only the stable sort exploits that clients send each pack in order.
    variables.sort();
    if let Some(lowest) = variables.first() {
        required(field, lowest.0)?;
    }
    match variables.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(Invalid::new(field, format!("variable {} appears twice", pair[0]))),
        None => Ok(()),
    }
}

/// Validates a [`v1::PullRequest`].
///
/// # Errors
/// Returns an error naming the first invalid field.
pub fn pull_request(request: &v1::PullRequest) -> Result<(), Invalid> {
    required("job", request.job)?;
    required("incarnation", request.incarnation)?;
    increasing("parts.shard", request.parts.iter().map(|part| part.shard))?;
    for part in &request.parts {
        required("parts.epoch", part.epoch)?;
        at_most("parts.dense", part.dense.len(), UPDATES_MAX)?;
        increasing("parts.dense.variable", part.dense.iter().map(|dense| dense.variable))?;
        let mut tables = Vec::new();
        for rows in &part.rows {
            add_variables("parts.rows", rows.pack(), &mut tables)?;
            rows.pack().validate("parts.rows.keys")?;
        }
        distinct("parts.rows.variable", tables)?;
        for dense in &part.dense {
            required("parts.dense.variable", dense.variable)?;
            if dense.end_block != 0 && dense.end_block <= dense.first_block {
                return Err(Invalid::new(
                    "parts.dense.end_block",
                    "must be greater than first_block",
                ));
            }
        }
    }
    Ok(())
}

impl v1::PullDense {
    /// Returns the numbers of the requested blocks.
    #[must_use]
    pub fn blocks(&self) -> std::ops::Range<u32> {
        self.first_block..if self.end_block == 0 { u32::MAX } else { self.end_block }
    }
}

fn blocks(field: &'static str, dense: &v1::DenseBlocks, value_bytes: usize) -> Result<(), Invalid> {
    increasing(field, dense.blocks.iter().copied())?;
    elements(field, dense.values.len(), value_bytes, dense.blocks.len())
}

/// Checks that `bytes` fits `count` elements of at least one float each, and is 0 if `count` is.
fn elements(
    field: &'static str,
    bytes: usize,
    float_bytes: usize,
    count: usize,
) -> Result<(), Invalid> {
    if !bytes.is_multiple_of(float_bytes) {
        return Err(Invalid::new(
            field,
            format!("must have a length that is a multiple of {float_bytes} bytes"),
        ));
    }
    if bytes / float_bytes < count || (count == 0 && bytes > 0) {
        return Err(Invalid::new(
            field,
            format!("has {bytes} bytes, which is the wrong length for {count} elements"),
        ));
    }
    Ok(())
}

fn required(field: &'static str, number: impl Into<u64>) -> Result<(), Invalid> {
    if number.into() == 0 { Err(Invalid::new(field, "is required")) } else { Ok(()) }
}

fn at_most(field: &'static str, count: usize, max: usize) -> Result<(), Invalid> {
    if count > max {
        return Err(Invalid::new(
            field,
            format!("has {count} elements, which exceeds the limit of {max}"),
        ));
    }
    Ok(())
}

fn increasing(field: &'static str, mut numbers: impl Iterator<Item = u32>) -> Result<(), Invalid> {
    let Some(mut previous) = numbers.next() else { return Ok(()) };
    for number in numbers {
        if number <= previous {
            return Err(Invalid::new(
                field,
                format!("must be strictly increasing, but {number} is out of order"),
            ));
        }
        previous = number;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pack::put_table;
    use bytes::{Bytes, BytesMut};
    use proptest::prelude::*;
    use prost::Message;

    fn push() -> v1::PushRequest {
        let rows = v1::RowGradients {
            keys: [1u64, 2].iter().flat_map(|key| key.to_le_bytes()).collect::<Vec<_>>().into(),
            gradients: vec![0; 16].into(),
        };
        let update = v1::Update {
            variable: 1,
            body: Some(v1::update::Body::Rows(rows)),
            ..Default::default()
        };
        let updates = vec![update];
        let part = v1::PushPart {
            shard: 0,
            epoch: 1,
            sequence: 1,
            updates,
            rollback_epoch: 0,
            read: None,
        };
        v1::PushRequest {
            request: 1,
            job: 1,
            session: 1,
            incarnation: 1,
            parts: vec![part],
            ..Default::default()
        }
    }

    fn rejected(change: impl FnOnce(&mut v1::PushRequest)) -> &'static str {
        let mut request = push();
        change(&mut request);
        push_request(&request).unwrap_err().field
    }

    fn rows(request: &mut v1::PushRequest) -> &mut v1::RowGradients {
        match &mut request.parts[0].updates[0].body {
            Some(v1::update::Body::Rows(rows)) => rows,
            _ => unreachable!("the fixture has a row update"),
        }
    }

    #[test]
    fn invalid_push_error_names_the_field() {
        assert_eq!(push_request(&push()), Ok(()));
        assert_eq!(rejected(|push| push.session = 0), "session");
        for bad in [-1.0, f32::NAN, f32::INFINITY] {
            assert_eq!(rejected(|push| push.parts[0].updates[0].lr_scale = Some(bad)), "lr_scale");
            assert_eq!(rejected(|push| push.parts[0].updates[0].epoch = bad), "epoch");
        }
        assert_eq!(rejected(|push| push.incarnation = 0), "incarnation");
        assert_eq!(rejected(|push| push.clock = CLOCK_MAX + 1), "clock");
        assert_eq!(rejected(|push| push.parts[0].sequence = 0), "parts.sequence");
        assert_eq!(rejected(|push| push.parts.push(push.parts[0].clone())), "parts.shard");
        assert_eq!(rejected(|push| push.parts[0].updates[0].body = None), "updates.body");
        assert_eq!(rejected(|push| rows(push).keys = vec![0; 16].into()), "updates.rows.keys");
        assert_eq!(rejected(|push| rows(push).keys = vec![0; 9].into()), "updates.rows.keys");
        assert_eq!(
            rejected(|push| rows(push).gradients = vec![0; 2].into()),
            "updates.rows.gradients"
        );
        let contribution = |round, keys: usize| v1::Contribution {
            round,
            body: Some(v1::contribution::Body::Rows(v1::RowGradients {
                keys: vec![0; keys].into(),
                gradients: vec![0; 8].into(),
            })),
        };
        let rejected = |contribution| {
            rejected(|push| {
                push.parts[0].updates[0].body = Some(v1::update::Body::Contribution(contribution));
            })
        };
        assert_eq!(rejected(contribution(0, 8)), "updates.contribution.round");
        assert_eq!(rejected(contribution(u64::MAX, 8)), "updates.contribution.round");
        assert_eq!(rejected(contribution(1, 9)), "updates.rows.keys");
        let empty = v1::Contribution { round: 1, body: None };
        assert_eq!(rejected(empty), "updates.contribution.body");
    }

    /// Returns a `more_tables` field in which each table starts at key 1.
    fn more_tables(tables: impl IntoIterator<Item = u32>) -> Bytes {
        let mut out = BytesMut::new();
        tables.into_iter().for_each(|table| put_table(&mut out, VariableId(table), 1));
        out.freeze()
    }

    #[test]
    fn table_appears_only_once_in_the_packs_of_a_part() {
        // The part has a pack of table 1 and `tables`, and another one of table 3.
        let rejected = |tables: Bytes| {
            let mut push = push();
            let keys = rows(&mut push).keys.clone();
            let updates = &mut push.parts[0].updates;
            updates.push(v1::Update { variable: 3, ..updates[0].clone() });
            updates[0].more_tables = tables.clone();
            let other = v1::PullRows { variable: 3, keys, ..Default::default() };
            let first = v1::PullRows { variable: 1, more_tables: tables, ..other.clone() };
            let part = v1::PullPart { epoch: 1, rows: vec![first, other], ..Default::default() };
            let pull =
                v1::PullRequest { job: 1, incarnation: 1, parts: vec![part], ..Default::default() };
            [push_request(&push), pull_request(&pull)]
                .map(|result| result.err().map(|invalid| invalid.field))
        };
        assert_eq!(rejected(more_tables([2, 4])), [None, None]);
        for tables in [[2, 1], [2, 2], [2, 3], [2, 0]] {
            let fields = [Some("updates.variable"), Some("parts.rows.variable")];
            assert_eq!(rejected(more_tables(tables)), fields, "{tables:?}");
        }
        let too_many = more_tables((4..).take(UPDATES_MAX - 1));
        assert_eq!(rejected(too_many), [Some("updates"), Some("parts.rows")]);
    }

    #[test]
    fn pack_has_only_row_gradients_of_one_size() {
        let mut pack = push().parts.remove(0).updates.remove(0);
        pack.more_tables = more_tables([2]);
        let rejected = |body| {
            let update = v1::Update { body: Some(body), compressed: true, ..pack.clone() };
            updates([&update]).unwrap_err().field
        };
        let keys = pack.row_gradients().unwrap().keys.clone();
        let uneven = v1::RowGradients { keys, gradients: vec![0; 7].into() };
        assert_eq!(rejected(v1::update::Body::Rows(uneven)), "updates.rows.gradients");
        assert_eq!(rejected(v1::update::Body::Gradients(Default::default())), "more_tables");
        assert_eq!(updates([&pack]), Ok(()));
        assert_eq!(updates_in_order(&[pack]).unwrap_err().field, "more_tables");
    }

    #[test]
    fn invalid_pull_error_names_the_field() {
        let rejected = |(first_block, end_block)| {
            let dense = vec![v1::PullDense {
                variable: 1,
                have_lsn: 0,
                first_block,
                end_block,
                compressed: false,
            }];
            let part = v1::PullPart { epoch: 1, dense, ..Default::default() };
            let request =
                v1::PullRequest { job: 1, incarnation: 1, parts: vec![part], ..Default::default() };
            pull_request(&request).err().map(|invalid| invalid.field)
        };
        assert_eq!([(0, 0), (7, 0), (7, 8)].map(rejected), [None; 3]);
        assert_eq!([(7, 7), (7, 1)].map(rejected), [Some("parts.dense.end_block"); 2]);
    }

    proptest! {
        #[test]
        fn validating_arbitrary_bytes_never_panics(bytes: Vec<u8>) {
            if let Ok(request) = v1::PushRequest::decode(bytes.as_slice()) {
                let _ = push_request(&request);
            }
            if let Ok(request) = v1::PullRequest::decode(bytes.as_slice()) {
                let _ = pull_request(&request);
            }
        }
    }
}
