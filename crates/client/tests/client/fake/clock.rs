//! The fake job's clock service, available on every server. It does not long-poll: a worker that
//! may not start yet asks again.

use std::time::Duration;

use downpour_core::id::SessionId;
use downpour_core::protocol::clocks::ModeChange;
use downpour_proto::v1::clock_server::Clock;
use downpour_proto::v1::{
    AdvanceRequest, AdvanceResponse, EndRoundRequest, EndRoundResponse, ReportSlotsRequest,
    ReportSlotsResponse, RoundPartResponse, StepGrant, advance_response, round_part_response,
};
use tonic::{Request, Response, Status};

use super::shard::Server;

#[tonic::async_trait]
impl Clock for Server {
    async fn report_slots(
        &self,
        _: Request<ReportSlotsRequest>,
    ) -> Result<Response<ReportSlotsResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn advance(
        &self,
        request: Request<AdvanceRequest>,
    ) -> Result<Response<AdvanceResponse>, Status> {
        let AdvanceRequest {
            session, clock, contributes, leaves, participant_id: participant, ..
        } = request.into_inner();
        let session = SessionId(session);
        let grant = {
            let mut state = self.cluster.state.lock();
            let consistency = state.view.as_ref().map(|view| view.consistency.clone());
            let clocks = &mut state.clocks;
            if let Some(consistency) = consistency.filter(|modes| modes != clocks.newest_modes()) {
                clocks.set(ModeChange { since: clocks.mode_change_boundary(), consistency });
            }
            if leaves {
                clocks.leave(session, participant);
            } else if let Some(participant) =
                clocks.resolve_update(session, participant, clock, contributes)
            {
                clocks.apply_update(session, participant);
            }
            while let Some(round) = clocks.due_round() {
                clocks.end_round(round);
            }
            let participant = clocks.participants().get(&session).copied().unwrap_or_default();
            StepGrant {
                may_start: clocks.may_start(session),
                clock: participant.clock,
                min_clock: clocks.min_clock(),
                counted: participant.counted,
                last_round: Some(clocks.last_round().into()),
                consistency: Some(clocks.modes_at(participant.clock).into()),
                ..Default::default()
            }
        };
        if !grant.may_start && !leaves {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let result = Some(advance_response::Result::Grant(grant));
        Ok(Response::new(AdvanceResponse { result }))
    }

    async fn end_round(
        &self,
        request: Request<EndRoundRequest>,
    ) -> Result<Response<EndRoundResponse>, Status> {
        let done = Some(round_part_response::Result::Done(true));
        let parts = request.into_inner().parts.into_iter();
        let parts = parts.map(|part| RoundPartResponse {
            shard: part.shard,
            result: done,
            measured_bits: 0,
        });
        Ok(Response::new(EndRoundResponse { parts: parts.collect() }))
    }
}
