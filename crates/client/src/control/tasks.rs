//! Coordinator RPCs for a job's task queue.

use downpour_core::id::{JobId, SessionId};
use downpour_core::protocol::task_queue::{Plan, Visit};
use downpour_proto::v1;

use crate::{Coordinators, Error};

impl Coordinators {
    /// Defines the data that this worker trains on together with the job's other workers. For a
    /// stream, `limits` replace the job's, and `start` applies if the job has no cursor.
    ///
    /// # Errors
    /// Fails with "already exists" if the job is partway through different data, and with a
    /// conflict if it has moved on from this `visit` to the plan. See also [`Coordinators::call`].
    pub async fn define_task_queue(
        &self,
        job: JobId,
        session: SessionId,
        plan: &Plan,
        visit: Option<Visit>,
        limits: Option<v1::QualityLimits>,
        start: Option<v1::StreamPosition>,
    ) -> Result<v1::TaskQueueView, Error> {
        let job = job.0;
        let session = session.0;
        let plan = Some(plan.into());
        let name = visit.and_then(|visit| visit.name);
        let keeps_end = visit.is_some_and(|visit| visit.keeps_end);
        let visit = visit.map_or(0, |visit| visit.number);
        let request = v1::DefineTaskQueueRequest {
            job,
            session,
            plan,
            limits,
            start,
            visit,
            name,
            keeps_end,
        };
        let reply = self
            .call("define the task queue", |mut member| {
                let request = request.clone();
                async move { member.define_task_queue(request).await }
            })
            .await?;
        let problem = "task queue is missing".into();
        reply.task_queue.ok_or_else(|| Error::Protocol { from: "the coordinator".into(), problem })
    }

    /// Reports a worker's task progress and requests more tasks.
    ///
    /// # Errors
    /// See [`Coordinators::call`].
    pub async fn advance_task_queue(
        &self,
        request: &v1::AdvanceTaskQueueRequest,
    ) -> Result<v1::AdvanceTaskQueueResponse, Error> {
        self.call("request tasks", |mut member| {
            let request = request.clone();
            async move { member.advance_task_queue(request).await }
        })
        .await
    }
}
