//! What [`Loop::receive`](crate::loader::Loop) returns to Python.

use downpour_engine::{Parameters, Sharing, Step, Steps, metrics};
use numpy::PyArray1;
use pyo3::IntoPyObjectExt as _;
use pyo3::prelude::*;

use crate::arrays::array;
use crate::data::{ColumnArrays, Columns};
use crate::lookup::StepRows;

/// What Python must do next. A helper thread makes it, without the GIL.
pub(crate) enum Event {
    Step(Box<Loaded>),
    Validate(ValidationDue),
    Idle,
    End(Box<LoopEnd>),
}

impl Event {
    pub(crate) fn into_object(self, py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
        match self {
            Self::Step(loaded) => loaded.into_arrays(py)?.into_bound_py_any(py),
            Self::Validate(due) => due.into_bound_py_any(py),
            Self::Idle => Ok(py.None().into_bound(py)),
            Self::End(end) => (*end).into_bound_py_any(py),
        }
    }
}

/// A [`LoopStep`] whose buffers are not yet arrays.
pub(crate) struct Loaded {
    columns: Option<Columns>,
    parameters: Parameters,
    number: u64,
    is_new: bool,
    is_next: bool,
    checks_lookups: bool,
    depth: usize,
    may_defer: bool,
    job_samples: (u64, Option<u64>),
}

impl Loaded {
    pub(crate) fn new(step: &mut Step, parameters: Parameters) -> Self {
        let order = std::mem::take(&mut step.order);
        let batch = step.batch();
        Self {
            columns: (batch.rows() > 0).then(|| Columns::new(batch, step.epoch(), order)),
            parameters,
            number: step.number(),
            is_new: step.is_new(),
            is_next: true,
            checks_lookups: false,
            depth: 1,
            may_defer: false,
            job_samples: (0, None),
        }
    }

    /// Adds what only a training loop knows.
    pub(crate) fn in_training(self, steps: &Steps, is_next: bool, checks_lookups: bool) -> Self {
        Self {
            is_next,
            checks_lookups,
            depth: steps.depth(),
            may_defer: steps.may_defer(),
            job_samples: steps.job_samples(),
            ..self
        }
    }

    fn into_arrays(self, py: Python<'_>) -> PyResult<LoopStep> {
        let Parameters { rows, dense } = self.parameters;
        let columns = self.columns.map(|columns| Py::new(py, columns.into_arrays(py)));
        Ok(LoopStep {
            columns: columns.transpose()?,
            rows: Py::new(py, StepRows(rows))?,
            dense: dense.map(|(values, sizes)| (array(py, values).unbind(), sizes)),
            number: self.number,
            is_new: self.is_new,
            is_next: self.is_next,
            checks_lookups: self.checks_lookups,
            depth: self.depth,
            may_defer: self.may_defer,
            job_samples: self.job_samples,
        })
    }
}

/// A batch with its parameters.
#[pyclass(frozen, get_all, module = "downpour._native")]
pub(crate) struct LoopStep {
    /// `None` if the program has read the batch itself.
    columns: Option<Py<ColumnArrays>>,
    rows: Py<StepRows>,
    /// See [`Parameters::dense`].
    dense: Option<(Py<PyArray1<f32>>, Vec<usize>)>,
    /// See [`Step::number`].
    number: u64,
    /// See [`Step::is_new`].
    is_new: bool,
    /// Whether the program's next forward pass is known to be for this batch.
    is_next: bool,
    /// Whether the engine wants to know the lookups that get gradients during this batch.
    checks_lookups: bool,
    /// See [`Steps::depth`].
    depth: usize,
    /// See [`Steps::may_defer`].
    may_defer: bool,
    /// See [`Steps::job_samples`].
    job_samples: (u64, Option<u64>),
}

/// A validation that this worker must run, or help with.
#[pyclass(frozen, get_all, module = "downpour._native")]
pub(crate) struct ValidationDue {
    /// Identifies the evaluation, if workers can divide it.
    id: Option<u64>,
    /// Whether another worker is in charge.
    is_assistant: bool,
    /// The number of batches, fetched ahead, that the program should train first.
    held: usize,
}

impl ValidationDue {
    pub(crate) fn new(sharing: Option<Sharing>, held: usize) -> Self {
        let id = sharing.map(|sharing| match sharing {
            Sharing::Validator(id) | Sharing::Assistant(id) | Sharing::Peer(id) => id,
        });
        Self { id, is_assistant: matches!(sharing, Some(Sharing::Assistant(_))), held }
    }
}

/// The outcome of a loop.
#[derive(Default)]
#[pyclass(frozen, get_all, module = "downpour._native")]
pub(crate) struct LoopEnd {
    /// The job has moved on from this data.
    is_skipped: bool,
    /// The other workers have taken the tasks of this loop.
    is_stalled: bool,
    /// The job had done all its `epochs` before this loop started.
    is_already_done: bool,
    epochs: u64,
    /// See [`Steps::finished_the_job`].
    has_finished_the_job: bool,
    has_stopped_early: bool,
    /// See [`Steps::ends_on_best_model`].
    has_best_model: bool,
    /// See [`StepState::is_step_void`](downpour_engine::StepState::is_step_void).
    is_step_void: bool,
    best: Option<BestScore>,
    /// `None` if the loop had nothing to train.
    timing: Option<LoopTiming>,
    rejected_keys: Option<RejectedKeys>,
    /// The result of `Job.evaluate`, whose names depend on the schema, as a JSON object.
    metrics: Option<String>,
}

impl LoopEnd {
    pub(crate) fn skipped(is_step_void: bool) -> Self {
        Self { is_skipped: true, is_step_void, ..Self::default() }
    }

    pub(crate) fn stalled() -> Self {
        Self { is_stalled: true, ..Self::default() }
    }

    pub(crate) fn of_evaluation(report: &metrics::Report) -> Self {
        Self { metrics: Some(report.to_json().to_string()), ..Self::default() }
    }

    pub(crate) fn of_training(steps: &Steps, is_step_void: bool) -> Self {
        let start = steps.start_position();
        let summary = steps.validation_summary();
        Self {
            is_already_done: start.done,
            epochs: start.epoch,
            has_finished_the_job: steps.finished_the_job(),
            has_stopped_early: summary.stopped_early,
            has_best_model: steps.ends_on_best_model(),
            is_step_void,
            best: summary.best.map(BestScore::from),
            timing: (!start.done).then(|| LoopTiming::new(steps)),
            rejected_keys: steps.rejected_keys().map(RejectedKeys::from),
            ..Self::default()
        }
    }
}

/// See [`downpour_engine::BestScore`].
#[derive(Clone)]
#[pyclass(frozen, get_all, module = "downpour._native")]
pub(crate) struct BestScore {
    metric: String,
    maximize: bool,
    value: f64,
    clock: u64,
    epoch: u64,
    saved: bool,
}

impl From<downpour_engine::BestScore> for BestScore {
    fn from(best: downpour_engine::BestScore) -> Self {
        let downpour_engine::BestScore { monitor, value, clock, epoch, saved } = best;
        Self { metric: monitor.metric, maximize: monitor.maximize, value, clock, epoch, saved }
    }
}

/// See [`downpour_engine::RejectedKeys`].
#[derive(Clone)]
#[pyclass(frozen, get_all, module = "downpour._native")]
pub(crate) struct RejectedKeys {
    dropped_updates: u64,
    share: f64,
    remedy: String,
}

impl From<downpour_engine::RejectedKeys> for RejectedKeys {
    fn from(rejected: downpour_engine::RejectedKeys) -> Self {
        let downpour_engine::RejectedKeys { dropped_updates, share, remedy } = rejected;
        Self { dropped_updates, share, remedy: remedy.into() }
    }
}

/// See [`LoopReport`](downpour_engine::LoopReport).
#[derive(Clone)]
#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct LoopTiming {
    report: downpour_engine::LoopReport,
    #[pyo3(get)]
    pipeline_depth: f64,
}

impl LoopTiming {
    fn new(steps: &Steps) -> Self {
        Self { report: steps.report(), pipeline_depth: steps.staleness().depth }
    }
}

#[pymethods]
impl LoopTiming {
    /// See [`LoopReport::with_device`](downpour_engine::LoopReport::with_device).
    fn with_device(&self, waited_s: f64, is_overlapped: bool) -> Self {
        let waited = std::time::Duration::try_from_secs_f64(waited_s).unwrap_or_default();
        Self { report: self.report.with_device(waited, is_overlapped), ..*self }
    }

    #[getter]
    fn reading(&self) -> f64 {
        self.report.shares()[0]
    }

    #[getter]
    fn waiting(&self) -> f64 {
        self.report.shares()[1]
    }

    #[getter]
    fn computing(&self) -> f64 {
        self.report.shares()[2]
    }

    #[getter]
    fn device(&self) -> f64 {
        self.report.shares()[3]
    }

    #[getter]
    fn bottleneck(&self) -> &'static str {
        self.report.bottleneck().0
    }

    #[getter]
    fn remedy(&self) -> &'static str {
        self.report.bottleneck().1
    }

    #[getter]
    fn received_bytes_per_step(&self) -> u64 {
        self.report.traffic.bytes_per_step()[0]
    }

    #[getter]
    fn sent_bytes_per_step(&self) -> u64 {
        self.report.traffic.bytes_per_step()[1]
    }

    /// All of this as a sentence.
    #[getter]
    fn text(&self) -> String {
        self.report.to_string()
    }
}
