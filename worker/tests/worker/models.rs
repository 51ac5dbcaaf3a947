//! Compares shared running statistics and the loss of several labels with plain LibTorch.

use downpour::{Features, MergeRule, Paths, Schema, Sgd, models};
use tch::nn::{self, ModuleT, VarStore};
use tch::{Device, Kind, Reduction, Tensor};

use crate::support::{TestCluster, clicks, floats, unshuffled};

#[test]
fn running_statistics_are_shared_and_match_a_local_layer() {
    let cluster = TestCluster::start();
    let data = cluster.file("train.csv", &clicks(200));
    let layer = |vars: &VarStore| nn::batch_norm1d(vars.root() / "norm", 2, Default::default());
    let open = || cluster.job("norm");
    let [vars, local_vars, other_vars] = [(); 3].map(|()| VarStore::new(Device::Cpu));
    let shared = layer(&vars);
    let local = layer(&local_vars);
    let other = layer(&other_vars);
    let job = open();
    job.dense("net", &vars, Sgd::lr(0.1).warm_up(5).decay(0.1)).unwrap();
    let features = Features::new().dense(["user", "x"]).label("click");
    let mut steps =
        job.train(Paths::new([data]), features).options(&unshuffled(20)).unwrap().start().unwrap();
    while let Some(step) = steps.next().unwrap() {
        // A step in evaluation mode observes nothing.
        let train = step.clock() != 3;
        drop(local.forward_t(&step.dense(), train));
        let logits = shared.forward_t(&step.dense(), train).sum_dim_intlist(1, false, Kind::Float);
        let loss = models::loss(&logits, &step).unwrap();
        let mut grads = step.backward(&loss).unwrap();
        grads.clip_norm(1e-3).unwrap();
        grads.push().unwrap();
    }
    job.finish().unwrap();
    open().existing_dense("net", &other_vars).unwrap();
    assert!(floats(&local.running_mean)[0] > 10.0);
    assert!(other.running_mean.allclose(&local.running_mean, 1e-5, 0.0, false));
    assert!(other.running_var.allclose(&local.running_var, 1e-5, 0.0, false));
}

#[test]
fn buffers_are_merged_by_their_rules() {
    let cluster = TestCluster::start();
    let data = cluster.file("train.csv", &clicks(200));
    let vars = VarStore::new(Device::Cpu);
    let layer = nn::linear(vars.root(), 2, 1, Default::default());
    let zero = || Tensor::zeros([1], (Kind::Float, Device::Cpu));
    let mut samples = zero();
    let mut clock = zero();
    let job = cluster.job("buffers");
    job.dense("net", &vars, Sgd::lr(1e-4)).unwrap();
    job.buffer("samples", &samples, MergeRule::Sum).unwrap();
    job.buffer("clock", &clock, MergeRule::Max).unwrap();
    let features = Features::new().dense(["user", "x"]).label("click");
    let mut steps =
        job.train(Paths::new([data]), features).options(&unshuffled(20)).unwrap().start().unwrap();
    while let Some(step) = steps.next().unwrap() {
        samples += 20.0;
        clock.copy_(&Tensor::from_slice(&[step.clock() as f32]));
        let logits = layer.forward_t(&step.dense(), true).squeeze_dim(1);
        let loss = models::loss(&logits, &step).unwrap();
        step.backward(&loss).unwrap().push().unwrap();
    }
    job.finish().unwrap();
    let other = cluster.job("buffers");
    let stored = zero();
    for (name, expected) in [("samples", 200.0), ("clock", 9.0)] {
        other.existing_buffer(name, &stored).unwrap();
        assert_eq!(floats(&stored), [expected]);
    }
    let error = other.buffer("samples", &stored, MergeRule::Last).unwrap_err();
    assert!(error.to_string().contains("by \"sum\""), "{error}");
}

#[test]
fn loss_applies_masks_and_sample_class_and_label_weights() {
    let cluster = TestCluster::start();
    let data = cluster.file("train.csv", "a,b,c,w\n1,,,2\n0,3,,1\n0.25,-1,,0.5\n,7,,3\n");
    let schema = "weight = 'w'\n[[label]]\ncolumn = 'a'\npositive_weight = 6\nnegative_weight = 2\n\
        [[label]]\ncolumn = 'b'\nobjective = 'regression'\nloss_weight = 0.1\n[[label]]\ncolumn = 'c'";
    let features = Features::from_schema(&Schema::parse(schema).unwrap(), Default::default());
    let job = cluster.job("loss");
    let mut steps =
        job.train(Paths::new([data]), features).options(&unshuffled(4)).unwrap().start().unwrap();
    let step = steps.next().unwrap().unwrap();
    assert_eq!(step.mean_weight(), 6.5 / 4.0);
    let outputs = Tensor::linspace(-2.0, 3.0, 12, (Kind::Float, Device::Cpu)).view([4, 3]);
    let outputs = outputs.set_requires_grad(true);
    let mean = |column, first, loss: &dyn Fn(Tensor, Tensor) -> Tensor| {
        let present = |all: &Tensor| all.select(1, column).narrow(0, first, 3);
        let weights = step.loss_weights().narrow(0, first, 3);
        loss(present(&outputs), present(&step.labels())).dot(&weights) / 3.0
    };
    let a = mean(0, 0, &|logits, labels| {
        let positive = Some(Tensor::from(3f32));
        logits.binary_cross_entropy_with_logits(&labels, None, positive, Reduction::None) * 2.0
    });
    let expected = a + mean(1, 1, &|outputs, labels| (outputs - labels).square()) * 0.1;
    let loss = models::loss(&outputs, &step).unwrap();
    assert!(loss.allclose(&expected, 1e-5, 0.0, false), "{loss} {expected}");
    let [ours, theirs] = [loss, expected]
        .map(|loss| Tensor::run_backward(&[loss], &[&outputs], false, false).remove(0));
    assert!(ours.allclose(&theirs, 1e-5, 1e-7, false), "{ours} {theirs}");
    assert!(models::loss(&outputs.narrow(1, 0, 1), &step).is_err(), "no broadcasting");
}
