//! Simulates one seed.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::Mutex;
use std::time::{Duration, UNIX_EPOCH};

use downpour_core::hash::mix64;
use downpour_core::sim_bugs;
use downpour_ps::host::inspect;
use tracing_subscriber::EnvFilter;
use turmoil::{Builder, Sim};

use crate::cluster::{self, PROBES, SERVERS};
use crate::inject::Injector;
use crate::invariants::{
    acknowledged, coordinators, deletions, disks, epochs, handover, isolated, lifecycle,
    min_in_sync, moves, ramp, records, replicas, reshard, rounds, slow, tasks,
};
use crate::options::{Format, Run};
use crate::report::{self, DiskEvents, Events, Outcome};
use crate::shared::{Phase, Shared};
use crate::{clients, monitor, system, tuner, zombie};

/// Simulated time per step, in which every host runs once. Halving it makes a seed take about 25%
/// more real time.
pub(crate) const TICK: Duration = Duration::from_millis(4);
const LATENCY: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(10));
/// Capacity of a connection, in segments. It is large because no fault is meant to fill a
/// connection.
const SEGMENTS_MAX: usize = 1 << 16;
/// Simulated time after which a phase is considered stuck.
const PHASE_TIMEOUT: Duration = Duration::from_secs(240);
/// CPU time, in seconds, after which the OS kills a stuck process.
const CPU_SECONDS_MAX: u64 = 240;
/// The same in real time, most of which a run at a low priority spends waiting for a core.
const REAL_SECONDS_MAX: u32 = 3600;
const ACKNOWLEDGED_MIN: u64 = 200;
/// How long all clients must be idle before verification starts.
const IDLE_TIME: Duration = Duration::from_millis(1500);
/// Number of ticks between checks of the servers' local state.
const CHECK_TICKS: u64 = 3;

/// The outcome that the panic hook prints, because a panic may abort the process.
static ON_PANIC: Mutex<Option<Outcome>> = Mutex::new(None);

/// Simulates `run` in this process, prints the outcome and exits.
pub(crate) fn one(run: Run, format: Format) -> ExitCode {
    let seed = run.seed;
    if let Some((_, bug)) = run.bug {
        sim_bugs::plant(bug);
    }
    system::seed(seed);
    let limit = libc::rlimit { rlim_cur: CPU_SECONDS_MAX, rlim_max: CPU_SECONDS_MAX };
    // SAFETY: `limit` is a valid value that outlives the call.
    unsafe { libc::setrlimit(libc::RLIMIT_CPU, &raw const limit) };
    // SAFETY: `alarm` has no preconditions.
    unsafe { libc::alarm(REAL_SECONDS_MAX) };
    let filter = EnvFilter::from_default_env();
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    log.with_ansi(false).init();
    *ON_PANIC.lock().expect("lock is not poisoned") = Some(Outcome { seed, ..Outcome::default() });
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        hook(panic);
        let mut outcome = ON_PANIC.lock().ok().and_then(|mut one| one.take()).unwrap_or_default();
        outcome.failure = Some(panic.to_string());
        print(&outcome, format, run);
        std::process::exit(1);
    }));
    let outcome = simulate(run);
    print(&outcome, format, run);
    // Exit without running the destructors of the simulation, which are not needed.
    std::process::exit(i32::from(outcome.failure.is_some()));
}

fn print(outcome: &Outcome, format: Format, run: Run) {
    report::print(outcome, format);
    if outcome.failure.is_some() {
        eprintln!("to reproduce: {run}");
    }
    _ = std::io::stdout().flush();
}

fn simulate(run: Run) -> Outcome {
    let seed = run.seed;
    let shared = Rc::new(Shared::new(run));
    let mut builder = Builder::new();
    builder
        .rng_seed(seed)
        .epoch(UNIX_EPOCH)
        .enable_random_order()
        .tick_duration(TICK)
        .min_message_latency(LATENCY.0)
        .max_message_latency(LATENCY.1)
        .tcp_capacity(SEGMENTS_MAX)
        .simulation_duration(4 * PHASE_TIMEOUT);
    let mut sim = builder.build();
    cluster::start(&mut sim, &shared);
    for (index, name) in (0..).zip(PROBES) {
        sim.client(name, clients::probe(Rc::clone(&shared), index));
    }
    sim.client("trainer", clients::trainer(Rc::clone(&shared)));
    sim.client("tuner", tuner::run(Rc::clone(&shared)));
    sim.client("deleter", deletions::run(Rc::clone(&shared)));
    sim.client("reader", tasks::run(Rc::clone(&shared)));
    sim.client("records", records::run(Rc::clone(&shared)));
    let lives = lifecycle::run(Rc::clone(&shared));
    let reshards = reshard::run(Rc::clone(&shared));
    let rounds = rounds::run(Rc::clone(&shared));
    sim.client("lifecycle", async {
        tokio::try_join!(Box::pin(lives), Box::pin(reshards), Box::pin(rounds)).map(drop)
    });
    sim.client("waiter", slow::run(Rc::clone(&shared)));
    sim.client("zombie", zombie::run(Rc::clone(&shared)));
    for index in 0..ramp::WORKERS {
        sim.client(format!("ramp-{index}"), ramp::worker(Rc::clone(&shared), index));
    }
    sim.client("monitor", monitor::watch(Rc::clone(&shared)));

    let mut injector = Injector::new(&shared);
    if let Err(error) = drive(&mut sim, &shared, &mut injector) {
        shared.report_violation("simulated processes do not fail", error);
    }
    if shared.violations.borrow().is_empty() {
        acknowledged::check(&shared);
        moves::check(&shared);
        disks::check(&shared);
        handover::check(&shared);
    }
    let observed = shared.observed.borrow();
    let violations = shared.violations.borrow();
    Outcome {
        seed,
        failure: violations.first().cloned(),
        faults: injector.done,
        events: Events {
            promotions: observed.promotions,
            in_sync_changes: observed.in_sync_changes,
            leader_changes: observed.terms.len().saturating_sub(1) as u64,
            snapshots: observed.snapshots,
            moves: observed.moves,
            rollbacks: observed.rollbacks(),
            records: shared.records.get(),
            skipped_records: shared.skipped_records.get(),
            pushes_acked: shared.acknowledged.get(),
            disks: disk_events(&shared),
        },
        simulated_ms: sim.elapsed().as_millis() as u64,
        fingerprint: fingerprint(&sim, &observed),
    }
}

fn disk_events(shared: &Shared) -> DiskEvents {
    let mut events = DiskEvents::default();
    for disk in shared.disks.borrow().iter() {
        let stats = disk.stats();
        events.add(DiskEvents {
            spilled_bytes: stats.spilled_bytes,
            fetched_reads: stats.reads - stats.blocking_reads,
            blocking_reads: stats.blocking_reads,
            compacted_bytes: stats.compacted_bytes,
            snapshot_reads: stats.snapshot_reads,
            damaged_replicas: stats.damaged_replicas,
            disk_errors: stats.errors,
        });
    }
    events
}

/// Returns a hash of the final state, which almost any divergence between two runs changes.
fn fingerprint(sim: &Sim<'_>, observed: &monitor::Observations) -> String {
    let mut hash = mix64(sim.elapsed().as_nanos() as u64) ^ system::random();
    for replica in inspect::replicas() {
        hash = mix64(hash ^ replica.last.0 ^ replica.digest);
    }
    for (&(_, shard, epoch), primary) in &observed.primaries {
        hash = mix64(hash ^ shard as u64 ^ epoch.0 ^ primary.incarnation.0);
    }
    format!("{hash:016x}")
}

/// Steps the simulation until all clients have finished or an invariant is violated.
fn drive(sim: &mut Sim<'_>, shared: &Shared, injector: &mut Injector) -> turmoil::Result {
    let mut phase_start = Duration::ZERO;
    let mut quiet_since = None;
    let mut serving = BTreeMap::new();
    for tick in 0u64.. {
        let now = sim.elapsed();
        system::set_elapsed(now);
        let phase = shared.phase.get();
        if now - phase_start > PHASE_TIMEOUT {
            let observed = shared.observed.borrow();
            let done = &injector.done;
            let shards = observed.job.as_ref().map(|job| &job.shards);
            shared.report_violation(
                "the cluster recovers",
                format!(
                    "phase {phase:?} timed out after faults {done:?}: {shards:?} {:?}",
                    observed.servers
                ),
            );
        }
        let full = {
            let observed = shared.observed.borrow();
            let settled = observed.all_alive() && !observed.checkpointing() && !observed.moving();
            observed.fully_replicated(shared.replicas)
                && settled
                && observed.requested_at > phase_start + IDLE_TIME
        };
        // The probes, the trainer, the tuner and the deleter.
        let clients = PROBES.len() as u32 + 3;
        let next = match phase {
            // The job of `records` joins too, but need not become quiet.
            Phase::Start if full && shared.joined.get() == clients + 1 => {
                injector.start(now);
                Some(Phase::Faults)
            }
            Phase::Faults => {
                injector.step(sim, now);
                let enough = shared.acknowledged.get() >= ACKNOWLEDGED_MIN;
                (injector.is_over() && enough).then_some(Phase::Recovery)
            }
            Phase::Recovery => {
                // The reader, the waiter and the zombie do not join before the faults.
                let quiet = full && shared.quiet.get() == clients + 3;
                let since = *quiet_since.get_or_insert(now);
                quiet_since = quiet_since.filter(|_| quiet);
                (quiet && now - since > IDLE_TIME).then_some(Phase::Verification)
            }
            Phase::Start | Phase::Verification => None,
        };
        if let Some(next) = next {
            tracing::info!(?next, ?now, "phase");
            if next == Phase::Verification {
                replicas::check(shared);
                slow::check(shared);
                SERVERS.iter().for_each(|name| replicas::check_no_divergence(shared, name));
            }
            shared.phase.set(next);
            phase_start = now;
        }
        for host in SERVERS {
            shared.with_disk(host, |disk| disk.vary_delay(phase == Phase::Faults));
        }
        if tick % CHECK_TICKS == 0 {
            epochs::check_serving(&mut serving, shared);
            coordinators::check(shared);
            isolated::check(shared);
            min_in_sync::check(shared);
        }
        if !shared.violations.borrow().is_empty() || sim.step()? {
            return Ok(());
        }
    }
    Ok(())
}
