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
        Self { run: marks.run, floor: marks.floor, tasks, rows }
    }
}

impl TryFrom<v1::RunMarks> for RunMarks {
    type Error = Invalid;

    fn try_from(v1::RunMarks { run, floor, tasks, rows }: v1::RunMarks) -> Result<Self, Invalid> {
        let count = tasks.len() as u64;
        check_range("marks.tasks", count, 0, MARKS_MAX as u64)?;
        check_range("marks.rows", rows.len() as u64, count, count)?;
        Ok(Self { run, floor, rows: tasks.into_iter().zip(rows).collect() })
    }
}
