//! Scores the waiting requests of one thread together.
//!
//! A request whose rows are on disk or on another server moves to a second queue. The thread goes
//! on scoring while the batches of that queue wait for their rows. A long request goes to the
//! threads of recommendations, because its own thread could meanwhile not even answer a probe.

use std::future::poll_fn;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use downpour_predict::{Encoded, Predictions};
use http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tracing::error;

use crate::backlog::Backlog;
use crate::drift::ThreadTally;
use crate::error::{Error, Result};
use crate::inputs::{Inputs, arrow};
use crate::server::Server;

/// The number of batches of one thread that may wait for their rows. Meanwhile the next one grows.
const FETCHES_MAX: usize = 8;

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
    /// Set if the request had to be encoded alone, to see where its rows are.
    encoded: Option<Encoded>,
    reply: oneshot::Sender<Result<Scores>>,
    /// The request's shares of `--queue-size` and `--queue-bytes`.
    _permits: [OwnedSemaphorePermit; 2],
}

impl Job {
    /// Returns true if the request may have to wait for rows.
    fn may_wait(&mut self) -> bool {
        let predictor = &self.inputs.model.predictor;
        if !predictor.needs_fetch() {
            return false;
        }
        if !self.inputs.is_scored_alone() {
            // An invalid request fails again when it is scored, which reports the error.
            let encoded = catch_unwind(AssertUnwindSafe(|| encode(&[&self.inputs])));
            self.encoded = encoded.ok().and_then(Result::ok);
        }
        !self.encoded.as_ref().is_some_and(|encoded| predictor.is_in_memory(encoded))
    }
}

/// The queue of one thread. Its permits bound it.
#[derive(Clone)]
pub(crate) struct Batcher {
    pub(crate) server: Arc<Server>,
    pub(crate) backlog: Arc<Backlog>,
    jobs: mpsc::UnboundedSender<Job>,
    scorer: Arc<Scorer>,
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
        let tallies = Vec::from_iter(server.models.iter().map(|served| served.drift.add_thread()));
        let scorer = Arc::new(Scorer { server: server.clone(), tallies });
        (Self { server, backlog, jobs, scorer: scorer.clone() }, run(scorer, queue, stopping))
    }

    /// Queues `inputs` and waits for their scores.
    pub(crate) async fn score(&self, inputs: Inputs) -> Result<Scores> {
        if inputs.rows == 0 {
            let batch = Arc::new(Predictions { rows: 0, values: Vec::new() });
            return Ok(Scores { batch, rows: 0..0 });
        }
        let permits = self.server.queue.reserve(inputs.bytes())?;
        let (reply, scores) = oneshot::channel();
        let job = Job { inputs, encoded: None, reply, _permits: permits };
        let answer = if job.inputs.is_long() {
            self.server.search_backlog.admit()?;
            self.server.search_backlog.wait_for(self.answer_apart(job)).await;
            scores.await
        } else {
            self.server.metrics.queue.inc();
            // If the task is gone, the reply is dropped.
            _ = self.jobs.send(job);
            self.backlog.wait_for(scores).await
        };
        answer.unwrap_or_else(|_| {
            Err(Error::new(StatusCode::SERVICE_UNAVAILABLE, "the server is shutting down"))
        })
    }

    /// Answers a job on another thread, while this one drives the fetch of its rows.
    async fn answer_apart(&self, job: Job) {
        let turn = self.server.search_threads.clone().acquire_owned().await.ok();
        let answer = Box::pin(self.scorer.clone().answer(vec![job], turn));
        let runtime = tokio::runtime::Handle::current();
        _ = tokio::task::spawn_blocking(move || runtime.block_on(answer)).await;
    }
}

async fn run(
    scorer: Arc<Scorer>,
    mut queue: mpsc::UnboundedReceiver<Job>,
    stopping: CancellationToken,
) {
    let server = &scorer.server;
    let delay = Duration::from_millis(server.config.batch_delay_ms);
    let (cold_jobs, cold_queue) = mpsc::unbounded_channel();
    tokio::spawn(run_cold(scorer.clone(), cold_queue));
    while let Some(first) = queue.recv().await {
        let mut rows = first.inputs.rows;
        let mut jobs = vec![first];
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
        let mut warm_jobs = Vec::with_capacity(jobs.len());
        for mut job in jobs {
            if job.may_wait() {
                _ = cold_jobs.send(job);
            } else {
                warm_jobs.push(job);
            }
        }
        for batch in scorer.batches(warm_jobs) {
            if batch[0].inputs.model.predictor.needs_fetch() {
                // It can still wait, for an evicted row or one whose ID the model computes.
                tokio::spawn(scorer.clone().answer(batch, None));
            } else {
                scorer.clone().answer(batch, None).await;
            }
        }
        // The responses go out, and every readable connection adds to the next batch.
        tokio::task::yield_now().await;
    }
}

/// Serves the requests that may have to wait for rows.
async fn run_cold(scorer: Arc<Scorer>, mut queue: mpsc::UnboundedReceiver<Job>) {
    let turns = Arc::new(Semaphore::new(FETCHES_MAX));
    while let Some(first) = queue.recv().await {
        let mut turn = turns.clone().acquire_owned().await.ok();
        let mut rows = first.inputs.rows;
        let mut jobs = vec![first];
        while rows < scorer.server.config.batch_rows
            && let Ok(job) = queue.try_recv()
        {
            rows += job.inputs.rows;
            jobs.push(job);
        }
        for batch in scorer.batches(jobs) {
            if turn.is_none() {
                turn = turns.clone().acquire_owned().await.ok();
            }
            tokio::spawn(scorer.clone().answer(batch, turn.take()));
        }
    }
}

/// What the batches of one thread share.
struct Scorer {
    server: Arc<Server>,
    /// One for each model.
    tallies: Vec<Arc<Mutex<ThreadTally>>>,
}

impl Scorer {
    /// Divides jobs that have left their queue into batches, each of which is one run of a model.
    fn batches(&self, mut jobs: Vec<Job>) -> Vec<Vec<Job>> {
        self.server.metrics.queue.sub(jobs.len() as i64);
        jobs.retain(|job| !job.reply.is_closed());
        jobs.sort_by_key(|job| job.inputs.model.position);
        let can_join = |a: &Job, b: &Job| {
            Arc::ptr_eq(&a.inputs.model, &b.inputs.model)
                && a.encoded.is_some() == b.encoded.is_some()
                && !a.inputs.is_scored_alone()
                && !b.inputs.is_scored_alone()
        };
        let lengths = Vec::from_iter(jobs.chunk_by(can_join).map(<[Job]>::len));
        let mut jobs = jobs.into_iter();
        lengths.into_iter().map(|length| jobs.by_ref().take(length).collect()).collect()
    }

    /// Answers each job. A batch that fails is halved until the culprits are alone.
    async fn answer(self: Arc<Self>, batch: Vec<Job>, _turn: Option<OwnedSemaphorePermit>) {
        let metrics = &self.server.metrics;
        let mut batches = vec![batch];
        while let Some(mut jobs) = batches.pop() {
            let start = Instant::now();
            let result = catch_panic(self.predict(&jobs)).await;
            match result {
                Ok(predictions) => {
                    metrics.batch_rows.observe(predictions.rows as f64);
                    metrics.batch_latency.observe(start.elapsed().as_secs_f64());
                    let batch = Arc::new(predictions);
                    let mut end = 0;
                    for job in jobs {
                        let rows = end..end + job.inputs.rows;
                        end = rows.end;
                        _ = job.reply.send(Ok(Scores { batch: batch.clone(), rows }));
                    }
                }
                // Each half would wait again for rows that are unavailable.
                Err(error)
                    if jobs.len() == 1 || error.status == StatusCode::SERVICE_UNAVAILABLE =>
                {
                    // The loss of a peer is logged once, and not for each request that it fails.
                    if error.status == StatusCode::INTERNAL_SERVER_ERROR {
                        error!(error = error.message, "cannot score a request");
                    }
                    for job in jobs {
                        _ = job.reply.send(Err(error.clone()));
                    }
                }
                Err(_) => {
                    let second = jobs.split_off(jobs.len() / 2);
                    batches.extend([second, jobs]);
                }
            }
        }
    }

    async fn predict(&self, jobs: &[Job]) -> Result<Predictions> {
        let first = &jobs[0].inputs;
        let model = &first.model;
        let predictor = &model.predictor;
        let tally = &self.tallies[model.position];
        let start = Instant::now();
        let (columns, together, mut encoded);
        let ready = if first.is_scored_alone() {
            columns = arrow::columns(&[first]).map_err(Error::internal)?;
            predictor.fetch_columns(first.selection, &columns).await?
        } else {
            // Either all jobs of a batch are encoded, or none.
            together = encode_together(jobs)?;
            encoded = Vec::from_iter(&together);
            encoded.extend(jobs.iter().filter_map(|job| job.encoded.as_ref()));
            predictor.fetch_scores(&encoded).await?
        };
        if predictor.needs_fetch() {
            self.server.metrics.fetch_latency.observe(start.elapsed().as_secs_f64());
        }
        if !first.is_scored_alone() && !first.is_long() {
            return Ok(ready.run(Some(tally.lock().of(model)))?);
        }
        let mut counted = predictor.tally();
        let predictions = ready.run(Some(&mut counted))?;
        tally.lock().of(model).merge(&counted);
        Ok(predictions)
    }
}

/// Encodes those of `jobs` that are not encoded yet.
fn encode_together(jobs: &[Job]) -> Result<Vec<Encoded>> {
    let remaining = jobs.iter().filter(|job| job.encoded.is_none());
    let requests = Vec::from_iter(remaining.map(|job| &job.inputs));
    requests.chunk_by(|a, b| arrow::compatible(a, b)).map(encode).collect()
}

fn encode(requests: &[&Inputs]) -> Result<Encoded> {
    let batch = arrow::batch(requests).map_err(Error::internal)?;
    Ok(requests[0].model.predictor.encode(&batch)?)
}

async fn catch_panic<T>(scoring: impl Future<Output = Result<T>>) -> Result<T> {
    let mut scoring = pin!(scoring);
    poll_fn(|context| {
        let polled = catch_unwind(AssertUnwindSafe(|| scoring.as_mut().poll(context)));
        polled.unwrap_or_else(|_| {
            Poll::Ready(Err(Error::internal("scoring failed; see the server's log")))
        })
    })
    .await
}
