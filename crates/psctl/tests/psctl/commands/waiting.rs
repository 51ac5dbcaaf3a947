//! Tests what the task queue knows of a worker that has never got a task.

use downpour_core::protocol::task_queue::Plan;
use downpour_proto::v1;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_that_waits_for_its_first_task_is_counted() {
    let cluster = LocalCluster::start(Options { coordinators: 1, ..Options::default() }).unwrap();
    let coordinators = Coordinators::parse(&cluster.coordinator_addresses()).unwrap();
    let job = Job::Create(downpour_probe::job("ctr", 1, 1));
    let plan = Plan::stream("clicks".into(), 1);
    let mut sessions = Vec::new();
    for name in ["first", "second"] {
        let own = Session::open(&coordinators, &job, SessionOptions::worker(name)).await.unwrap();
        let queue = coordinators.define_task_queue(own.job(), own.id(), &plan, None, None, None);
        let request = v1::AdvanceTaskQueueRequest {
            job: own.job().0,
            session: own.id().0,
            generation: queue.await.unwrap().generation,
            sequence: 1,
            started: 1,
            waiting: true,
            ..Default::default()
        };
        let response = coordinators.advance_task_queue(&request).await.unwrap();
        sessions.push(own);
        assert!(response.started.is_empty(), "the stream has no records");
        assert_eq!(response.task_queue.unwrap().workers as usize, sessions.len());
    }
}
