//! Tests the eviction of a client that ignores the rejections of its non-finite gradients.

use downpour_client::{Clock, Error, PushBatch, RowGradients};
use downpour_core::protocol::task_queue::Plan;
use downpour_proto::v1;

use super::*;

/// Runs one step that pushes `gradient` to every shard.
async fn step(
    session: &Session,
    clock: &mut Clock,
    number: u64,
    gradient: f32,
) -> Result<(), Error> {
    let round = clock.start_step().await?.round(&session.state().view);
    let variable = session.state().view.variables[0].id;
    let keys = Vec::from_iter(0..64);
    let gradients = [gradient; 64];
    let rows = vec![RowGradients { variable, keys: &keys, gradients: (&gradients).into() }];
    let finished = round.as_ref().map(|round| round.number);
    let batch = PushBatch { clock: number, rows, round, ..PushBatch::default() };
    let outcome = session.push(&batch).await?.await?;
    clock.finish_step(finished, outcome.late());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_that_keeps_sending_nan_is_named_and_evicted() {
    let coordinator_args = ["--nonfinite-steps-max", "5"].map(String::from).into();
    let options = Options { coordinators: 1, coordinator_args, ..Options::default() };
    let cluster = LocalCluster::start(options).unwrap();
    let operator = Operator { coordinators: cluster.coordinator_addresses() };
    let coordinators = Coordinators::parse(&operator.coordinators).unwrap();
    let job = Job::Create(downpour_probe::job("ctr", 8, 1));
    let open = |name| Session::open(&coordinators, &job, SessionOptions::worker(name));
    let healthy = open("healthy").await.unwrap();
    let broken = open("broken").await.unwrap();
    let plan = Plan {
        data: "data".into(),
        tasks: 1,
        epochs: 1,
        seed: 0,
        shuffled: false,
        buffer_tasks: 1,
        shape: Default::default(),
        batch_size: 1,
    };
    operator.run_json("job set-consistency ctr sync");
    let mut generation = 0;
    for session in [&healthy, &broken] {
        session.define(&[downpour_probe::counting_table("items")]).await.unwrap();
        let queue = coordinators
            .define_task_queue(session.job(), session.id(), &plan, None, None, None)
            .await;
        generation = queue.unwrap().generation;
    }
    let lease_task = async |session: &Session| {
        let job = session.job().0;
        let session = session.id().0;
        let mut request =
            v1::AdvanceTaskQueueRequest { job, session, generation, ..Default::default() };
        (request.sequence, request.started) = (1, 1);
        coordinators.advance_task_queue(&request).await.unwrap();
        let sessions = coordinators.cluster().await.unwrap().jobs.remove(0).sessions;
        sessions.iter().find(|one| one.session == session).unwrap().tasks_leased
    };
    assert_eq!(lease_task(&broken).await, 1);

    let breaking = async {
        let mut clock = Clock::new(&broken);
        let mut number = 0;
        loop {
            if let Err(error) = step(&broken, &mut clock, number, f32::NAN).await {
                break broken.explain(error).await;
            }
            number += 1;
        }
    };
    // One step in four overflows, and the synchronous rounds go on after the eviction.
    let training = async {
        let mut clock = Clock::new(&healthy);
        let mut after_eviction = 0;
        for number in 0.. {
            let gradient = if number % 4 == 0 { f32::INFINITY } else { 1.0 };
            step(&healthy, &mut clock, number, gradient).await.unwrap();
            after_eviction += u32::from(broken.ended().is_some());
            if after_eviction == 40 {
                break;
            }
        }
    };
    let both = async { tokio::join!(breaking, training) };
    let (error, ()) = tokio::time::timeout(2 * DEADLINE, Box::pin(both)).await.unwrap();
    assert!(matches!(error, Error::Evicted(_, Some(_))), "{error}");
    assert!(error.to_string().contains("lower the learning rate"), "{error}");
    assert_eq!(lease_task(&healthy).await, 1, "the task returned to the queue");
    let events = operator.run_json("events").to_string();
    let named = format!("broken (session {} of job ctr) evicted because it sent", broken.id());
    assert!(events.contains(&named) && events.contains(r#"steps, last for \"items"#), "{events}");
    let evictions =
        cluster.coordinators[0].metric("downpour_coordinator_nonfinite_evictions_total");
    assert_eq!(evictions, Some(1.0));
}
