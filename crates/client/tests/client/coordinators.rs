//! Tests the coordinator client against members that are followers, give wrong hints, hang or are
//! down.

use std::time::Duration;

use downpour_client::{Coordinators, Error, Job, RejectionKind, Session, SessionOptions};
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::{OptimizerSpec, Sgd};
use downpour_core::model::spec::{JobSpec, Shape, TableSpec, VariableSpec};

use crate::fake::{self, Cluster, MemberBehavior, wait_for, wait_for_state};

fn coordinators(cluster: &Cluster) -> Coordinators {
    Coordinators::new(cluster.addresses()).expect("addresses")
}

fn item(dim: u32) -> VariableSpec {
    VariableSpec {
        name: "item".into(),
        optimizer: OptimizerSpec::Sgd(Sgd { learning_rate: 1.0 }),
        shape: Shape::Table(TableSpec::new(dim, Init::Zeros, "item")),
    }
}

#[tokio::test]
async fn leader_is_found_by_hint_and_remembered() {
    let cluster = Cluster::start(3, 1).await;
    cluster.state.lock().leader = 2;
    let coordinators = Coordinators::new([cluster.addresses().remove(0)]).unwrap();
    for _ in 0..5 {
        coordinators.create_job(&fake::job()).await.unwrap();
    }
    assert_eq!(cluster.state.lock().calls, [1, 0, 5]);
}

#[tokio::test]
async fn call_waits_for_a_new_leader() {
    let cluster = Cluster::start(3, 1).await;
    let coordinators = coordinators(&cluster);
    coordinators.create_job(&fake::job()).await.unwrap();
    cluster.state.lock().behaviors = vec![MemberBehavior::Leaderless; 3];
    let call = tokio::spawn(async move { coordinators.create_job(&fake::job()).await });
    wait_for("every member was tried", || {
        cluster.state.lock().calls.iter().all(|&calls| calls > 0)
    })
    .await;
    {
        let mut state = cluster.state.lock();
        (state.leader, state.behaviors) = (1, vec![MemberBehavior::Normal; 3]);
    }
    assert!(!call.await.unwrap().unwrap().1, "the job already existed");
}

#[tokio::test]
async fn circular_leader_hints_time_out_without_a_busy_loop() {
    let cluster = Cluster::start(2, 1).await;
    cluster.state.lock().behaviors = vec![MemberBehavior::Misleads(1), MemberBehavior::Misleads(0)];
    let coordinators = coordinators(&cluster).with_deadline(Duration::from_secs(1));
    let error = coordinators.create_job(&fake::job()).await.unwrap_err();
    assert!(matches!(error, Error::Deadline { what: "create job", .. }), "{error}");
    assert!(error.to_string().contains("not the leader"), "{error}");
    assert!(cluster.state.lock().calls.iter().sum::<u64>() < 100);
}

#[tokio::test]
async fn call_fails_over_from_a_hung_or_dead_member() {
    let cluster = Cluster::start(2, 1).await;
    {
        let mut state = cluster.state.lock();
        (state.leader, state.behaviors) = (1, vec![MemberBehavior::Hangs, MemberBehavior::Normal]);
    }
    let gone = "127.0.0.1:1".to_owned();
    let addresses = std::iter::once(gone).chain(cluster.addresses());
    let coordinators = Coordinators::new(addresses).unwrap();
    assert!(coordinators.create_job(&fake::job()).await.unwrap().1);
}

#[tokio::test]
async fn mismatched_job_or_variable_error_names_the_field() {
    let cluster = Cluster::start(1, 1).await;
    let coordinators = coordinators(&cluster);
    coordinators.create_job(&fake::job()).await.unwrap();
    let other = JobSpec { seed: 7, ..fake::job() };
    let error = coordinators.create_job(&other).await.unwrap_err();
    assert_eq!(error.to_string(), "job \"job\" exists with seed = 1, not 7");
    let error = coordinators.job("other").await.unwrap_err();
    assert!(matches!(error, Error::NotFound { .. }), "{error}");

    let job = Job::Existing("job".into());
    let session = Session::open(&coordinators, &job, SessionOptions::worker("test")).await.unwrap();
    session.define(&[item(2)]).await.unwrap();
    let error = session.define(&[item(3)]).await.unwrap_err();
    assert_eq!(error.to_string(), "variable \"item\" exists with dim = 2, not 3");
}

#[tokio::test]
async fn watch_fails_over_to_another_member() {
    let cluster = Cluster::start(3, 1).await;
    let job = Job::Create(fake::job());
    let options = SessionOptions::worker("test");
    let session = Session::open(&coordinators(&cluster), &job, options).await.unwrap();
    wait_for_state(&session, "the watch has started", |state| state.version > 0).await;
    for member in [1, 2] {
        {
            let mut state = cluster.state.lock();
            state.leader = member;
            state.behaviors = vec![MemberBehavior::Leaderless; 3];
            state.behaviors[member] = MemberBehavior::Normal;
        }
        // This ends the other members' streams, so the next change can only come from this member.
        cluster.changed();
        cluster.change_view(|view| view.shards[0].set_version = 70 + member as u64);
        let changed = |state: &downpour_client::JobState| {
            state.view.shards[0].set_version == 70 + member as u64
        };
        wait_for_state(&session, "the remaining member reports the change", changed).await;
    }
}

#[tokio::test]
async fn stalled_watch_is_replaced_when_a_newer_view_exists() {
    let cluster = Cluster::start(2, 1).await;
    let job = Job::Create(fake::job());
    let options = SessionOptions::worker("test");
    let session = Session::open(&coordinators(&cluster), &job, options).await.unwrap();
    wait_for_state(&session, "the watch has started", |state| state.version > 0).await;
    {
        let mut state = cluster.state.lock();
        let watched = state.watched;
        state.behaviors[watched] = MemberBehavior::Mute;
    }
    session.define(&[item(2)]).await.unwrap();
    assert!(session.state().variable_named("item").is_some());
}

#[tokio::test]
async fn a_dropped_session_is_closed() {
    let cluster = Cluster::start(1, 1).await;
    let job = Job::Create(fake::job());
    let options = SessionOptions::worker("test");
    let session = Session::open(&coordinators(&cluster), &job, options).await.unwrap();
    let id = session.id();
    drop(session);
    wait_for("the session is closed", || cluster.state.lock().closed.contains(&id)).await;
}

#[tokio::test]
async fn take_checkpoint_retries_after_a_short_lived_conflict() {
    let cluster = Cluster::start(1, 1).await;
    let coordinators = coordinators(&cluster);
    let job = coordinators.create_job(&fake::job()).await.unwrap().0.job;
    cluster.state.lock().checkpoint_conflicts = 3;
    let rejected = coordinators.create_checkpoint(job, "file:///there", true).await.unwrap_err();
    assert!(
        matches!(rejected, Error::Rejected { code: RejectionKind::Conflict, .. }),
        "{rejected}"
    );
    let timeout = Duration::from_secs(60);
    let taken = coordinators.take_checkpoint(job, "file:///there", true, timeout).await;
    assert_eq!(taken.unwrap().checkpoint, "1");
    assert_eq!(cluster.state.lock().checkpoint_requests, 4);
}
