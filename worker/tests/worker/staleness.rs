//! Tests that prefetching does not change what a single worker computes its gradients from, and
//! that the remaining staleness is reported.

use downpour::{Adagrad, Adam, Features, Paths, Staleness, Table};
use tch::nn::{self, Module, VarStore};
use tch::{Device, Kind};

use crate::support::{TestCluster, floats};

/// Trains 60 steps on 7 keys. Returns the predictions of all steps, and the staleness.
fn train(cluster: &TestCluster, depth: usize, in_order: bool) -> (Vec<f32>, Staleness) {
    let lines: String = (0..240).map(|i| format!("{},{}\n", i * i % 13, i % 3 % 2)).collect();
    let data = cluster.file("keys.csv", &format!("a,y\n{lines}"));
    let job = cluster.cluster.job(&format!("depth-{depth}-{in_order}")).shards(2).open().unwrap();
    let table = job.table("t", Table::dim(4).optimizer(Adagrad::lr(0.1))).unwrap();
    let vars = VarStore::new(Device::Cpu);
    let ws_init = nn::Init::Const(0.5);
    let bs_init = Some(nn::Init::Const(0.0));
    let net = nn::linear(vars.root(), 4, 1, nn::LinearConfig { ws_init, bs_init, bias: true });
    job.dense("net", &vars, Adam::lr(0.02)).unwrap();
    let features = Features::new().one("a", &table).raw().label("y");
    let train = job.train(Paths::new([data]), features).batch_size(4);
    let mut steps = train.pipeline_depth(depth).in_order(in_order).start().unwrap();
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
    let (exact, staleness) = train(&cluster, 1, false);
    assert_eq!((staleness.steps, staleness.depth), (0.0, 1.0));
    let error = |predictions: &[f32]| {
        predictions.iter().zip(&exact).map(|(a, b)| (a - b).abs()).fold(0.0, f32::max)
    };

    let (refreshed, staleness) = train(&cluster, 8, false);
    assert!(staleness.replayed > 0.0 && staleness.steps < 0.5, "{staleness:?}");
    assert_eq!(refreshed, exact);

    let (stale, staleness) = train(&cluster, 8, true);
    assert!(staleness.steps > Staleness::HIGH_STEPS && staleness.depth == 8.0, "{staleness:?}");
    assert!(error(&stale) > 0.1, "{}", error(&stale));
}

#[test]
fn compressed_loop_ends_with_the_exact_weights() {
    let cluster = TestCluster::start();
    let data = cluster.file("keys.csv", "a,y\n1,0\n2,1\n3,1\n");
    let job = cluster.cluster.job("compressed").compression(true).open().unwrap();
    let table = job.table("t", Table::dim(4).optimizer(Adagrad::lr(0.1))).unwrap();
    let vars = VarStore::new(Device::Cpu);
    let weights = vars.root().randn_standard("weights", &[1 << 15]);
    let exact = floats(&weights.detach());
    job.dense("net", &vars, Adam::lr(0.02)).unwrap();
    let features = Features::new().one("a", &table).raw().label("y");
    let mut steps = job.train(Paths::new([data]), features).pipeline_depth(1).start().unwrap();
    while let Some(step) = steps.next().unwrap() {
        assert_ne!(floats(&weights.detach()), exact);
        let loss = step.embedding("a").sum(Kind::Float) + weights.sum(Kind::Float) * 0.0;
        step.backward(&loss).unwrap().push().unwrap();
    }
    assert_eq!(floats(&weights.detach()), exact);
    job.finish().unwrap();
}
