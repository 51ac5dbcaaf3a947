use std::collections::BTreeMap;

use downpour_core::model::spec::check_range;
use downpour_core::protocol::marks::{MARKS_MAX, RunMarks, TaskStep};

use crate::{Invalid, v1};

impl From<TaskStep> for v1::TaskStep {
    fn from(TaskStep { run, task, rows, floor }: TaskStep) -> Self {
        Self { run, task, rows, floor }
    }
}

impl From<v1::TaskStep> for TaskStep {
    fn from(v1::TaskStep { run, task, rows, floor }: v1::TaskStep) -> Self {
        Self { run, task, rows, floor }
    }
}

impl From<&RunMarks> for v1::RunMarks {
    fn from(marks: &RunMarks) -> Self {
        let (tasks, rows) = marks.rows.iter().unzip();
        let (asynchronous_tasks, asynchronous_rows) = marks.asynchronous_rows.iter().unzip();
        Self {
            run: marks.run,
            floor: marks.floor,
            tasks,
            rows,
            asynchronous_tasks,
            asynchronous_rows,
        }
    }
}

impl TryFrom<v1::RunMarks> for RunMarks {
    type Error = Invalid;

    fn try_from(marks: v1::RunMarks) -> Result<Self, Invalid> {
        Ok(Self {
            run: marks.run,
            floor: marks.floor,
            rows: rows_by_task(marks.tasks, marks.rows)?,
            asynchronous_rows: rows_by_task(marks.asynchronous_tasks, marks.asynchronous_rows)?,
        })
    }
}

fn rows_by_task(tasks: Vec<u64>, rows: Vec<u64>) -> Result<BTreeMap<u64, u64>, Invalid> {
    let count = tasks.len() as u64;
    check_range("marks.tasks", count, 0, MARKS_MAX as u64)?;
    check_range("marks.rows", rows.len() as u64, count, count)?;
    Ok(tasks.into_iter().zip(rows).collect())
}
