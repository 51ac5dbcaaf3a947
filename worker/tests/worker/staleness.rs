//! Tests that prefetching does not change what a single worker computes its gradients from, and
//! that the remaining staleness is reported.

use downpour::{Adagrad, Adam, Features, JobOptions, Paths, Staleness, Table, TrainOptions};
use tch::nn::{self, Module, VarStore};
use tch::{Device, Kind};

use crate::support::{TestCluster, floats};

/// Trains 60 steps on 7 keys. Returns the predictions of all steps, and the staleness.
fn train(cluster: &TestCluster, depth: usize) -> (Vec<f32>, Staleness) {
    let lines: String = (0..240).map(|i| format!("{},{}\n", i * i % 13, i % 3 % 2)).collect();
    let data = cluster.file("keys.csv", &format!("a,y\n{lines}"));
    let job = cluster.job(&format!("depth-{depth}"));
    let table = job.table("t", Table::dim(4).optimizer(Adagrad::lr(0.1))).unwrap();
    let vars = VarStore::new(Device::Cpu);
    let ws_init = nn::Init::Const(0.5);
    let bs_init = Some(nn::Init::Const(0.0));
    let net = nn::linear(vars.root(), 4, 1, nn::LinearConfig { ws_init, bs_init, bias: true });
    job.dense("net", &vars, Adam::lr(0.02)).unwrap();
    let features = Features::new().one("a", &table).raw().label("y");
    let options =
        TrainOptions { batch_size: 4, pipeline_depth: Some(depth), ..TrainOptions::default() };
    let train = job.train(Paths::new([data]), features).options(&options).unwrap();
    let mut steps = train.start().unwrap();
    let mut predictions = Vec::new();
    while let Some(step) = steps.next().unwrap() {
        let predicted = net.forward(&step.embedding("a")).squeeze_dim(1);
        predictions.extend(floats(&predicted.detach()));
        let loss = (predicted - step.labels()).square().mean(Kind::Float);
        step.backward(&loss).unwrap().push().unwrap();
    }
    let staleness = steps.staleness();
    job.finish().unwrap();
    (predictions, staleness)
}

#[test]
fn prefetched_steps_see_the_same_parameters_as_at_depth_1() {
    let cluster = TestCluster::start();
    let (exact, staleness) = train(&cluster, 1);
    assert_eq!((staleness.steps, staleness.depth), (0.0, 1.0));

    let (refreshed, staleness) = train(&cluster, 8);
    assert!(staleness.replayed > 0.0 && staleness.steps < 0.5, "{staleness:?}");
    assert_eq!(refreshed, exact);
}

#[test]
fn compressed_loop_ends_with_the_exact_weights() {
    let cluster = TestCluster::start();
    let data = cluster.file("keys.csv", "a,y\n1,0\n2,1\n3,1\n");
    let options = JobOptions { compression: "on".into(), ..JobOptions::default() };
    let job = cluster.job_with("compressed", options);
    let table = job.table("t", Table::dim(4).optimizer(Adagrad::lr(0.1))).unwrap();
    let vars = VarStore::new(Device::Cpu);
    let weights = vars.root().randn_standard("weights", &[1 << 15]);
    let exact = floats(&weights.detach());
    job.dense("net", &vars, Adam::lr(0.02)).unwrap();
    let features = Features::new().one("a", &table).raw().label("y");
    let options = TrainOptions { pipeline_depth: Some(1), ..TrainOptions::default() };
    let mut steps =
        job.train(Paths::new([data]), features).options(&options).unwrap().start().unwrap();
    while let Some(step) = steps.next().unwrap() {
        assert_ne!(floats(&weights.detach()), exact);
        let loss = step.embedding("a").sum(Kind::Float) + weights.sum(Kind::Float) * 0.0;
        step.backward(&loss).unwrap().push().unwrap();
    }
    assert_eq!(floats(&weights.detach()), exact);
    job.finish().unwrap();
}
