//! Scores the waiting requests of one thread together.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_predict::Predictions;
use http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tracing::error;

use crate::backlog::Backlog;
use crate::drift::ThreadTally;
use crate::error::{Error, Result};
use crate::inputs::{Inputs, arrow};
use crate::server::Server;

/// The rows of one request in the predictions of its batch.
pub(crate) struct Scores {
    batch: Arc<Predictions>,
    pub(crate) rows: Range<usize>,
}

impl Scores {
    /// Returns the values of an output in row-major order.
    pub(crate) fn values(&self, output: usize, width: usize) -> &[f32] {
        let values = self.batch.values.get(output).map_or(&[][..], Vec::as_slice);
        &values[self.rows.start * width..self.rows.end * width]
    }
}

struct Job {
    inputs: Inputs,
    reply: oneshot::Sender<Result<Scores>>,
    /// The request's shares of `--queue-size` and `--queue-bytes`.
    _permits: [OwnedSemaphorePermit; 2],
}

/// The queue of one thread. Its permits bound it.
#[derive(Clone)]
pub(crate) struct Batcher {
    pub(crate) server: Arc<Server>,
    pub(crate) backlog: Arc<Backlog>,
    jobs: mpsc::UnboundedSender<Job>,
}

impl Batcher {
    /// Returns the queue and the task that serves it. After `stopping`, batches are not delayed.
    pub(crate) fn new(
        server: Arc<Server>,
        stopping: CancellationToken,
    ) -> (Self, impl Future<Output = ()>) {
        let (jobs, queue) = mpsc::unbounded_channel();
        let limit_ms = server.config.queue_ms + 2 * server.config.batch_delay_ms;
        let backlog = Backlog::new(limit_ms, 1, &server.metrics).into();
        (Self { server: server.clone(), backlog, jobs }, run(server, queue, stopping))
    }

    /// Queues `inputs` and waits for their scores.
    pub(crate) async fn score(&self, inputs: Inputs) -> Result<Scores> {
        if inputs.rows == 0 {
            let batch = Arc::new(Predictions { rows: 0, values: Vec::new() });
            return Ok(Scores { batch, rows: 0..0 });
        }
        let permits = self.server.queue.reserve(inputs.bytes())?;
        let (reply, scores) = oneshot::channel();
        self.server.metrics.queue.inc();
        // If the task is gone, the reply is dropped.
        _ = self.jobs.send(Job { inputs, reply, _permits: permits });
        self.backlog.wait_for(scores).await.unwrap_or_else(|_| {
            Err(Error::new(StatusCode::SERVICE_UNAVAILABLE, "the server is shutting down"))
        })
    }
}

async fn run(
    server: Arc<Server>,
    mut queue: mpsc::UnboundedReceiver<Job>,
    stopping: CancellationToken,
) {
    let tallies = Vec::from_iter(server.models.iter().map(|served| served.drift.add_thread()));
    let delay = Duration::from_millis(server.config.batch_delay_ms);
    let mut jobs = Vec::new();
    while let Some(first) = queue.recv().await {
        let mut rows = first.inputs.rows;
        jobs.push(first);
        let deadline = tokio::time::Instant::now() + delay;
        while rows < server.config.batch_rows {
            let job = match queue.try_recv() {
                Ok(job) => Some(job),
                Err(_) if delay.is_zero() => None,
                Err(_) => {
                    let next = tokio::time::timeout_at(deadline, queue.recv());
                    stopping.run_until_cancelled(next).await.and_then(|next| next.ok()?)
                }
            };
            let Some(job) = job else { break };
            rows += job.inputs.rows;
            jobs.push(job);
        }
        server.metrics.queue.sub(jobs.len() as i64);
        jobs.retain(|job| !job.reply.is_closed());
        jobs.sort_by_key(|job| job.inputs.model.position);
        let requests = Vec::from_iter(jobs.iter().map(|job| &job.inputs));
        let mut results = Vec::with_capacity(jobs.len());
        let can_join = |a: &&Inputs, b: &&Inputs| {
            Arc::ptr_eq(&a.model, &b.model) && !a.is_for_one_user() && !b.is_for_one_user()
        };
        for requests in requests.chunk_by(can_join) {
            score(&server, &tallies[requests[0].model.position], requests, &mut results);
        }
        for (job, result) in jobs.drain(..).zip(results) {
            _ = job.reply.send(result);
        }
        // The responses go out, and every readable connection adds to the next batch.
        tokio::task::yield_now().await;
    }
}

/// Appends the result of each request. A batch that fails is halved until the culprits are alone.
fn score(
    server: &Server,
    tally: &Mutex<ThreadTally>,
    requests: &[&Inputs],
    results: &mut Vec<Result<Scores>>,
) {
    let start = Instant::now();
    let predictions = catch_unwind(AssertUnwindSafe(|| predict(tally, requests)))
        .unwrap_or_else(|_| Err(Error::internal("scoring failed; see the server's log")));
    match predictions {
        Ok(predictions) => {
            server.metrics.batch_rows.observe(predictions.rows as f64);
            server.metrics.batch_latency.observe(start.elapsed().as_secs_f64());
            let batch = Arc::new(predictions);
            let mut end = 0;
            results.extend(requests.iter().map(|request| {
                end += request.rows;
                Ok(Scores { batch: batch.clone(), rows: end - request.rows..end })
            }));
        }
        Err(error) if requests.len() == 1 => {
            if error.status.is_server_error() {
                error!(error = error.message, "cannot score a request");
            }
            results.push(Err(error));
        }
        Err(_) => {
            let (first, second) = requests.split_at(requests.len() / 2);
            score(server, tally, first, results);
            score(server, tally, second, results);
        }
    }
}

fn predict(tally: &Mutex<ThreadTally>, requests: &[&Inputs]) -> Result<Predictions> {
    let model = &requests[0].model;
    let predictor = &model.predictor;
    if requests[0].is_for_one_user() {
        let columns = arrow::columns(requests).map_err(Error::internal)?;
        let mut counted = predictor.tally();
        let predictions = predictor.run_for_user(&columns, Some(&mut counted))?;
        tally.lock().of(model).merge(&counted);
        return Ok(predictions);
    }
    let mut encoded = Vec::new();
    for requests in requests.chunk_by(|a, b| arrow::compatible(a, b)) {
        encoded.push(predictor.encode(&arrow::batch(requests).map_err(Error::internal)?)?);
    }
    Ok(predictor.run_and_count(&Vec::from_iter(&encoded), tally.lock().of(model))?)
}
