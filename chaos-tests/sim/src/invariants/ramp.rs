//! Workers that compete for slots all get their turn, and a failover does not restart their ramp
//! (docs/internals/protocol.md 7.11).

use std::rc::Rc;

use downpour_client::{Job, Ramp, Session, SessionOptions};
use tokio::time::sleep;

use crate::clients::RETRY_DELAY;
use crate::cluster;
use crate::rng::Rng;
use crate::shared::{Phase, Shared};

const INVARIANT: &str = "the ramp survives a failover";
/// The fewest workers that are limited.
pub(crate) const WORKERS: u64 = 3;
/// The workers claim a deep pipeline, so that the ramp lasts through the faults.
const DEPTH: u32 = 8;

/// Takes slots until the faults end. A worker that starves keeps the run from ending.
pub(crate) async fn worker(shared: Rc<Shared>, index: u64) -> turmoil::Result {
    let job = Job::Create(cluster::job(&shared));
    let session = loop {
        let options = SessionOptions::worker(format!("ramp-{index}"));
        match Session::open(&cluster::coordinators(), &job, options).await {
            Ok(session) => break session,
            Err(_) => sleep(RETRY_DELAY).await,
        }
    };
    let ramp = Ramp::new(&session, DEPTH);
    let mut rng = Rng::new(shared.seed, 900 + index);
    shared.wait_for(Phase::Faults).await;
    while shared.phase.get() == Phase::Faults {
        let before = ramp.steps();
        let slot = ramp.request();
        slot.granted().await;
        sleep(rng.millis(200, 800)).await;
        if ramp.steps() < before {
            let problem = format!("its steps fell from {before} to {}", ramp.steps());
            shared.report_violation(INVARIANT, problem);
        }
    }
    // The end of a session would lower the limit.
    shared.wait_for(Phase::Verification).await;
    Ok(())
}
