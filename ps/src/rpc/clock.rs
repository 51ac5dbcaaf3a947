//! The `Clock` service. Sessions report their progress to shard 0, wait there for other workers,
//! and deliver the end of each round to all shards.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use downpour_core::id::{JobId, PrimaryEpoch, SessionId, ShardId};
use downpour_core::protocol::clocks::{CLOCK_SHARD, Round};
use downpour_core::protocol::ramp::{SlotGrant, SlotReport};
use downpour_proto::access::Caller;
use downpour_proto::convert::clock::end_round_request;
use downpour_proto::v1;
use downpour_proto::v1::advance_response::Result as AdvanceResult;
use downpour_proto::v1::clock_server::Clock;
use downpour_proto::v1::report_slots_response::Result as SlotsResult;
use downpour_proto::v1::round_part_response::Result as RoundResult;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use crate::host::gate::Gate;
use crate::host::hosted::{Hosted, ShardKey};
use crate::host::membership::Current;
use crate::host::server_state::ServerState;
use crate::rpc::service::{check_job, is_addressed_to};
use crate::shard::state::ShardState;
use crate::shard::{AdvanceOutcome, ClockReport, ClockStatus, NotServed, Redirect, Ticket};
use crate::throttle::Throttle;

/// Timeout per coordinator for checking whether a session exists.
const SESSION_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Implements the `Clock` service.
#[derive(Clone, Debug)]
pub(crate) struct Service {
    pub(crate) current: Current,
    /// Cancelled when the process stops.
    pub(crate) stop: CancellationToken,
}

#[tonic::async_trait]
impl Clock for Service {
    async fn advance(
        &self,
        request: Request<v1::AdvanceRequest>,
    ) -> Result<Response<v1::AdvanceResponse>, Status> {
        check_job(&Caller::of(&request), &self.current, request.get_ref().job)?;
        let request = request.into_inner();
        let report = ClockReport::try_from(&request)?;
        let key = ShardKey { job: JobId(request.job), shard: CLOCK_SHARD };
        let result = match self.hosted(key, request.incarnation) {
            Ok((host, hosted)) => {
                let stopping = || Status::unavailable("the server is shutting down");
                let advancing = advance(&host, &hosted, &request, report);
                let progress = self.stop.run_until_cancelled(advancing).await;
                progress.ok_or_else(stopping)?
            }
            Err(not_served) => not_served_result(not_served),
        };
        Ok(Response::new(v1::AdvanceResponse { result: Some(result) }))
    }

    async fn report_slots(
        &self,
        request: Request<v1::ReportSlotsRequest>,
    ) -> Result<Response<v1::ReportSlotsResponse>, Status> {
        check_job(&Caller::of(&request), &self.current, request.get_ref().job)?;
        let result = match self.slots(request.into_inner()).await {
            Ok(SlotGrant { granted, is_limited, steps }) => {
                SlotsResult::Grant(v1::SlotGrant { granted, is_limited, steps })
            }
            Err(NotServed::Redirect(redirect)) => SlotsResult::Redirect(redirect.into()),
            Err(NotServed::Retry(reason)) => {
                SlotsResult::Retry(v1::Retry { reason: reason.into() })
            }
        };
        Ok(Response::new(v1::ReportSlotsResponse { result: Some(result) }))
    }

    async fn end_round(
        &self,
        request: Request<v1::EndRoundRequest>,
    ) -> Result<Response<v1::EndRoundResponse>, Status> {
        check_job(&Caller::of(&request), &self.current, request.get_ref().job)?;
        let request = request.into_inner();
        let round = end_round_request(&request)?;
        let job = JobId(request.job);
        let deciding = self.decided(&request, job, round);
        let stopping = || Status::unavailable("the server is shutting down");
        let decided = self.stop.run_until_cancelled(deciding).await.ok_or_else(stopping)?;
        let server = self.current.load_full();
        if let Some(mut gate) = server.as_ref().and_then(Gate::open) {
            for part in &request.parts {
                gate.add(ShardKey { job, shard: ShardId(part.shard) }, ShardState::plan_round);
            }
            // The contributions were accepted, so the round ends even if its rows find no place.
            gate.fetch().await;
        }
        let start = |part: &v1::RoundPart| {
            let key = ShardKey { job, shard: ShardId(part.shard) };
            let (host, hosted) = self.hosted(key, request.incarnation)?;
            let ticket = end_round(&host, &hosted, PrimaryEpoch(part.epoch), decided.clone()?)?;
            Ok((host, hosted, ticket))
        };
        // Apply all parts before waiting for any, so that their backups work in parallel.
        let mut started = Vec::with_capacity(request.parts.len());
        let mut throttle = Throttle::start();
        for part in &request.parts {
            started.push(start(part));
            throttle.maybe_yield().await;
        }
        let mut parts = Vec::with_capacity(started.len());
        for (part, started) in request.parts.iter().zip(started) {
            let ended = match started {
                Ok((host, hosted, ticket)) => {
                    let settled = hosted.settled(&ticket, || host.lease.contact()).await;
                    let shard = hosted.shard.lock();
                    settled.map(|()| shard.state().clock_table().last_round().measured_bits)
                }
                Err(not_served) => Err(not_served),
            };
            let measured_bits = *ended.as_ref().unwrap_or(&0);
            let result = match ended {
                Ok(_) => RoundResult::Done(true),
                Err(NotServed::Redirect(redirect)) => RoundResult::Redirect(redirect.into()),
                Err(NotServed::Retry(reason)) => {
                    RoundResult::Retry(v1::Retry { reason: reason.into() })
                }
            };
            parts.push(v1::RoundPartResponse {
                shard: part.shard,
                result: Some(result),
                measured_bits,
            });
        }
        Ok(Response::new(v1::EndRoundResponse { parts }))
    }
}

impl Service {
    async fn slots(&self, request: v1::ReportSlotsRequest) -> Result<SlotGrant, NotServed> {
        let key = ShardKey { job: JobId(request.job), shard: CLOCK_SHARD };
        let (host, hosted) = self.hosted(key, request.incarnation)?;
        let epoch = PrimaryEpoch(request.epoch);
        hosted.shard.lock().read(epoch, host.lease.contact())?;
        let view = host.view(key.job).ok_or(NotServed::Retry(v1::RetryReason::NotReady))?;
        let v1::ReportSlotsRequest { requested, granted, released, depth, steps, .. } = request;
        let report = SlotReport { requested, granted, released, depth, steps };
        let ramp = hosted.ramp.get_or_init(Default::default);
        Ok(ramp.report((epoch, view), SessionId(request.session), report).await)
    }

    fn hosted(
        &self,
        key: ShardKey,
        incarnation: u64,
    ) -> Result<(Arc<ServerState>, Arc<Hosted>), NotServed> {
        let host = self.current.load_full();
        let Some(host) = host else { return Err(NotServed::Redirect(Redirect::UNKNOWN)) };
        if !is_addressed_to(Some(&host), incarnation) {
            return Err(NotServed::Redirect(host.redirect_for_other_incarnation(key)));
        }
        match host.hosted(key) {
            Some(hosted) => Ok((host, hosted)),
            None => Err(host.not_hosted(key)),
        }
    }

    /// Returns the round as shard 0 decided it, if any requested shard has not applied it yet. The
    /// contributors listed in the request are never trusted.
    async fn decided(
        &self,
        request: &v1::EndRoundRequest,
        job: JobId,
        round: Round,
    ) -> Result<Round, NotServed> {
        let mut shards = request.parts.iter().map(|part| ShardId(part.shard));
        let behind = shards.find_map(|shard| {
            let (host, hosted) = self.hosted(ShardKey { job, shard }, request.incarnation).ok()?;
            let last = hosted.shard.lock().state().clock_table().last_round().number;
            (last < round.number).then_some(host)
        });
        match behind {
            Some(host) => host.decided(job, round.number).await,
            None => Ok(Round { contributors: BTreeSet::new(), ..round }),
        }
    }
}

/// Returns true if the session is or was a participant, or the coordinator has it open. A
/// nonexistent session would block the others forever, because nothing would ever close it.
async fn session_exists(
    host: &Arc<ServerState>,
    hosted: &Arc<Hosted>,
    session: SessionId,
) -> Result<bool, tonic::Status> {
    if hosted.shard.lock().state().clock_table().is_known(session) {
        return Ok(true);
    }
    let job = hosted.key.job.0;
    let session = session.0;
    let response = host.process.coordinators.call(SESSION_CHECK_TIMEOUT, |mut client| async move {
        let request = v1::RenewSessionRequest { job, session, ..Default::default() };
        client.renew_session(request).await
    });
    Ok(response.await?.into_inner().open)
}

fn end_round(
    host: &Arc<ServerState>,
    hosted: &Arc<Hosted>,
    epoch: PrimaryEpoch,
    round: Round,
) -> Result<Ticket, NotServed> {
    let contact = host.lease.contact();
    host.with(hosted, |shard| shard.end_round(epoch, round, contact))
}

/// Records a session's progress and waits until it may continue or `wait_ms` elapses. The response
/// reflects only state that every in-sync replica has.
async fn advance(
    host: &Arc<ServerState>,
    hosted: &Arc<Hosted>,
    request: &v1::AdvanceRequest,
    report: ClockReport,
) -> AdvanceResult {
    let deadline = Instant::now() + Duration::from_millis(request.wait_ms.into());
    let session = SessionId(request.session);
    let v1::AdvanceRequest { epoch, view_version, leaves, .. } = *request;
    let mut progress = Some(report);
    let mut was_queued = false;
    let serves = hosted.shard.lock().poll_clock(PrimaryEpoch(epoch), session, host.lease.contact());
    match serves {
        AdvanceOutcome::NotServed(not_served) => return not_served_result(not_served),
        AdvanceOutcome::SessionClosed => return AdvanceResult::SessionClosed(v1::SessionClosed {}),
        AdvanceOutcome::Granted(..) => {}
    }
    // Check a leaving session too, because leaving is also recorded.
    match session_exists(host, hosted, session).await {
        Ok(true) => {}
        Ok(false) => return AdvanceResult::SessionClosed(v1::SessionClosed {}),
        Err(_) => return not_served_result(NotServed::Retry(v1::RetryReason::NotReady)),
    }
    let mut others = hosted.clocks.subscribe();
    loop {
        others.mark_unchanged();
        let contact = host.lease.contact();
        let basis = (PrimaryEpoch(epoch), view_version);
        let advanced = host.with(hosted, |shard| match progress.take() {
            Some(progress) => shard.advance(basis, session, progress, contact),
            None => shard.poll_clock(basis.0, session, contact),
        });
        let (ticket, standing) = match advanced {
            AdvanceOutcome::Granted(ticket, standing) => (ticket, standing),
            AdvanceOutcome::NotServed(not_served) => return not_served_result(not_served),
            AdvanceOutcome::SessionClosed => {
                return AdvanceResult::SessionClosed(v1::SessionClosed {});
            }
        };
        if let Err(not_served) = hosted.settled(&ticket, || host.lease.contact()).await {
            return not_served_result(not_served);
        }
        // The report of a queued session was refused, so the session must repeat it.
        if standing.may_start || leaves || (was_queued && !standing.is_queued) {
            return AdvanceResult::Grant(grant(standing));
        }
        was_queued = standing.is_queued;
        if timeout_at(deadline, others.changed()).await.is_err() {
            let (awaited_workers, sessions) = hosted.shard.lock().state().clock_table().awaited();
            let awaited_sessions = sessions.into_iter().map(|session| session.0).collect();
            let grant = v1::StepGrant { awaited_workers, awaited_sessions, ..grant(standing) };
            return AdvanceResult::Grant(grant);
        }
    }
}

fn grant(standing: ClockStatus) -> v1::StepGrant {
    let ClockStatus {
        may_start,
        clock,
        min_clock,
        counted,
        last_round,
        consistency,
        may_leave,
        effect,
        done_workers,
        ..
    } = standing;
    v1::StepGrant {
        may_start,
        clock,
        min_clock,
        counted,
        last_round: Some((&last_round).into()),
        consistency: Some((&consistency).into()),
        may_leave,
        effect: v1::RoundEffect::from(effect).into(),
        done_workers,
        ..Default::default()
    }
}

fn not_served_result(not_served: NotServed) -> AdvanceResult {
    match not_served {
        NotServed::Redirect(redirect) => AdvanceResult::Redirect(redirect.into()),
        NotServed::Retry(reason) => AdvanceResult::Retry(v1::Retry { reason: reason.into() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::fixture::{SESSION, server};

    async fn advance(
        host: &Arc<ServerState>,
        hosted: &Arc<Hosted>,
        request: &v1::AdvanceRequest,
    ) -> AdvanceResult {
        let report = ClockReport::try_from(request).expect("the request is valid");
        super::advance(host, hosted, request, report).await
    }

    #[tokio::test]
    async fn unknown_session_needs_the_coordinator_and_known_one_does_not() {
        let (host, _) = crate::test_support::serving();
        let hosted = host.all().pop().expect("shard 0");
        let request = |session| v1::AdvanceRequest {
            job: hosted.key.job.0,
            incarnation: server(1).incarnation.0,
            epoch: 1,
            session,
            view_version: 1,
            participant_id: 1,
            ..Default::default()
        };
        // This test has no coordinator.
        let not_ready = v1::Retry { reason: v1::RetryReason::NotReady.into() };
        let unknown = request(1 << 40);
        for leaves in [false, true] {
            let answer = advance(&host, &hosted, &v1::AdvanceRequest { leaves, ..unknown }).await;
            assert_eq!(answer, AdvanceResult::Retry(not_ready));
        }
        let clock_table = hosted.shard.lock().state().clock_table().clone();
        assert!(clock_table.participants().is_empty() && clock_table.left().is_empty());
        let progress = ClockReport { participant_id: 1, ..ClockReport::default() };
        let contact = host.lease.contact();
        host.with(&hosted, |shard| shard.advance((PrimaryEpoch(1), 1), SESSION, progress, contact));
        let answer = advance(&host, &hosted, &request(SESSION.0)).await;
        assert!(matches!(answer, AdvanceResult::Grant(grant) if grant.may_start));
        let leaves = v1::AdvanceRequest { leaves: true, ..request(SESSION.0) };
        advance(&host, &hosted, &leaves).await;
        assert!(hosted.shard.lock().state().clock_table().participants().is_empty());
        let rejoin = v1::AdvanceRequest { participant_id: 2, ..request(SESSION.0) };
        let answer = advance(&host, &hosted, &rejoin).await;
        assert!(matches!(answer, AdvanceResult::Grant(_)), "the session was a participant before");
    }

    #[tokio::test]
    async fn only_shard_0_decides_the_end_of_a_round() {
        let (host, current) = crate::test_support::serving();
        let service = Service { current, stop: CancellationToken::new() };
        let hosted = host.all().pop().expect("shard 0");
        let job = hosted.key.job;
        let request = v1::EndRoundRequest {
            job: job.0,
            incarnation: server(1).incarnation.0,
            round: Some(v1::Round {
                number: 1,
                contributors: vec![SESSION.0],
                ..Default::default()
            }),
            parts: vec![v1::RoundPart { shard: 0, epoch: 1 }],
        };
        let round = end_round_request(&request).expect("well formed");
        let not_ready = NotServed::Retry(v1::RetryReason::NotReady);
        let decided = service.decided(&request, job, round.clone()).await;
        assert_eq!(decided, Err(not_ready), "shard 0 has not ended the round");
        let view = crate::shard::tests::fixture::changed(&host.view(job).expect("known"), |view| {
            view.version += 1;
            view.consistency = "sync".parse().expect("a mode");
        });
        host.on_view(downpour_core::cluster::view::JobView::clone(&view));
        let report = |session, clock| {
            let progress = ClockReport {
                clock,
                contributes: clock > 0,
                participant_id: 1,
                ..ClockReport::default()
            };
            let contact = host.lease.contact();
            let session = SessionId(session);
            host.with(&hosted, |shard| {
                shard.advance((PrimaryEpoch(1), 1), session, progress, contact)
            });
        };
        [(3, 0), (4, 0), (3, 1), (4, 1)]
            .into_iter()
            .for_each(|(session, clock)| report(session, clock));
        let contributors = [SessionId(3), SessionId(4)].into();
        assert_eq!(host.decided(job, 1).await, Ok(Round::new(1, contributors)));
        assert_eq!(host.decided(job, 2).await, Err(not_ready));
    }
}
