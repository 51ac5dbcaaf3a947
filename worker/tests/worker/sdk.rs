//! Tests the SDK on a real cluster: what a step reads and pushes, and that a single worker is
//! deterministic.

use std::path::Path;

use downpour::{
    Adagrad, Adam, Cluster, Error, Features, Init, Job, JobOptions, Paths, Pooling, Sgd, Step,
    Table, TrainOptions,
};
use tch::nn::{self, Module, VarStore};
use tch::{Device, Kind, Tensor};

use crate::support::{TestCluster, click_features, clicks, floats, unshuffled};

fn mlp(vars: &VarStore, input: i64) -> nn::Sequential {
    nn::seq()
        .add(nn::linear(vars.root() / "0", input, 8, nn::LinearConfig::default()))
        .add_fn(Tensor::relu)
        .add(nn::linear(vars.root() / "1", 8, 1, nn::LinearConfig::default()))
}

/// Trains with a lookup in every step. Returns the metrics log without timing fields, and all
/// weights.
fn train_once(cluster: &TestCluster, job: &str, data: &str) -> (String, Vec<f32>) {
    let out = cluster.path(job);
    tch::manual_seed(3);
    let job = cluster.job_with(job, JobOptions { seed: Some(7), ..JobOptions::default() });
    let users = job.table("user", Table::dim(4)).unwrap();
    let items = job.table("item", Table::dim(4).optimizer(Adagrad::lr(0.1))).unwrap();
    let vars = VarStore::new(Device::Cpu);
    let net = mlp(&vars, 13);
    job.dense("net", &vars, Adam::lr(1e-2)).unwrap();
    let options = TrainOptions {
        batch_size: 64,
        epochs: 2,
        pipeline_depth: Some(1),
        seed: 5,
        log_every: "5steps".into(),
        log_dir: Some(out.clone()),
        ..TrainOptions::default()
    };
    let train = job.train(Paths::new([data]), click_features(&users, &items));
    let mut steps = train.options(&options).unwrap().start().unwrap();
    while let Some(step) = steps.next().unwrap() {
        let sampled: Vec<u64> = (0..step.len() as u64)
            .map(|i| items.key((i * step.clock() % 53).to_string()))
            .collect();
        let sampled = step.lookup(&items, &sampled).unwrap();
        let x = Tensor::cat(
            &[step.embedding("user"), step.embedding("items"), step.dense(), sampled],
            1,
        );
        let logits = net.forward(&x).squeeze_dim(1);
        let loss = logits.binary_cross_entropy_with_logits::<Tensor>(
            &step.labels(),
            None,
            None,
            tch::Reduction::Mean,
        );
        let mut grads = step.backward(&loss).unwrap();
        grads.clip_norm(1.0).unwrap();
        grads.push().unwrap();
    }
    let mut weights: Vec<f32> = vars.variables().into_values().flat_map(|t| floats(&t)).collect();
    weights.sort_by(f32::total_cmp);
    let keys: Vec<u64> = (0..100).map(|key| users.key(key.to_string())).collect();
    weights.extend(floats(&job.rows(&users, &keys).unwrap()));
    job.finish().unwrap();
    (without_times(&out), weights)
}

fn without_times(out: &Path) -> String {
    let text = std::fs::read_to_string(out.join("metrics.jsonl")).unwrap();
    let lines = text.lines().map(|line| {
        let mut line: serde_json::Value = serde_json::from_str(line).unwrap();
        let object = line.as_object_mut().unwrap();
        assert!(object.remove("samples_per_s").is_some() && object.remove("wall_s").is_some());
        line.to_string()
    });
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn seeded_worker_is_deterministic_at_depth_1() {
    let cluster = TestCluster::start();
    let data = cluster.file("clicks.csv", &clicks(1000));
    let (log, weights) = train_once(&cluster, "a", &data);
    let (log_again, weights_again) = train_once(&cluster, "b", &data);
    assert_eq!(log, log_again);
    let bits = |weights: &[f32]| weights.iter().map(|w| w.to_bits()).collect::<Vec<_>>();
    assert_eq!(bits(&weights), bits(&weights_again));
    assert_eq!(log.lines().count(), 7, "32 steps, a line for every 5 and the rest: {log}");
}

/// Defines a zero-initialized table with SGD at rate 1, so a row equals minus its key's number of
/// occurrences.
fn counting(job: &Job, name: &str) -> downpour::TableHandle {
    job.table(name, Table::dim(2).optimizer(Sgd::lr(1.0)).init(Init::Zeros)).unwrap()
}

/// Pushes a gradient of 1 for every element of the embedding of `a`.
fn push_ones(step: Step) {
    let loss = step.embedding("a").sum(Kind::Float);
    step.backward(&loss).unwrap().push().unwrap();
}

#[test]
fn step_pushes_each_key_once_and_skips_unused_variables() {
    let cluster = TestCluster::start();
    let data = cluster.file("keys.csv", "a,b,c,y\n1,2,9,0\n1,,9,0\n3,1,9,0\n");
    let job = cluster.job("counts");
    let shared = counting(&job, "shared");
    let unused = counting(&job, "unused");
    let vars = VarStore::new(Device::Cpu);
    let used = vars.root().zeros("used", &[2]);
    let _idle = vars.root().zeros("idle", &[2]);
    job.dense("net", &vars, Sgd::lr(1.0)).unwrap();
    let features = Features::new()
        .one("a", &shared)
        .raw()
        .one("b", &shared)
        .raw()
        .one("c", &unused)
        .raw()
        .label("y");
    let mut steps = job.train(Paths::new([data]), features).start().unwrap();
    let step = steps.next().unwrap().expect("a step");
    let looked_up = step.lookup(&shared, &[3, 7, 3]).unwrap();
    assert_eq!(looked_up.size(), [3, 2]);
    assert_eq!(floats(&step.embedding("b")), [0.0; 6], "a missing value is a zero vector");
    let sorted = |keys: &[u64]| {
        let mut keys = keys.to_vec();
        keys.sort_unstable();
        keys
    };
    let sum = |tensor: Tensor| tensor.sum(Kind::Float);
    let loss = sum(step.embedding("a"))
        + sum(step.embedding("b"))
        + sum(looked_up)
        + sum(used.shallow_clone());
    let grads = step.backward(&loss).unwrap();
    let names: Vec<_> = grads.inspect().map(|g| (g.name.to_owned(), g.keys.map(sorted))).collect();
    let wanted = [("shared".to_owned(), Some(vec![1, 2, 3, 7])), ("net/used".to_owned(), None)];
    assert_eq!(names, wanted, "equal keys share a row, and unused variables are omitted");
    grads.push().unwrap();
    assert!(steps.next().unwrap().is_none(), "the loop ends once the push is acknowledged");
    let rows = floats(&job.rows(&shared, &[1, 2, 3, 7, 8]).unwrap());
    assert_eq!(rows, [-3.0, -3.0, -1.0, -1.0, -3.0, -3.0, -1.0, -1.0, 0.0, 0.0]);
    assert_eq!(floats(&job.rows(&unused, &[9]).unwrap()), [0.0, 0.0]);
    job.finish().unwrap();
}

#[test]
fn gradients_clip_and_scale_and_dropped_step_is_skipped() {
    let cluster = TestCluster::start();
    let data = cluster.file("keys.csv", "a,y\n1,0\n2,0\n3,0\n");
    let job = cluster.job("clip");
    let table = counting(&job, "t");
    let features = || Features::new().one("a", &table).raw().label("y");
    let train = job.train(Paths::new([&data]), features()).options(&unshuffled(1)).unwrap();
    let mut steps = train.start().unwrap();
    for (clock, wanted_norm) in [(0, 8f64.sqrt()), (1, 0.0), (2, 8f64.sqrt())] {
        let step = steps.next().unwrap().expect("a step");
        assert_eq!(step.clock(), clock);
        if clock == 1 {
            continue;
        }
        let loss = step.embedding("a").sum(Kind::Float) * 2.0;
        let mut grads = step.backward(&loss).unwrap();
        assert!(
            (grads.clip_norm(f64::from(clock as u32) + 1.0).unwrap() - wanted_norm).abs() < 1e-6
        );
        grads.scale(0.5);
        grads.push().unwrap();
    }
    assert!(steps.next().unwrap().is_none());
    let rows = floats(&job.rows(&table, &[1, 2, 3]).unwrap());
    let clipped = (1.0 / 8f32.sqrt() * 2.0 * 0.5, 0.5f32.sqrt() * 2.0 * 0.5);
    assert!((rows[0] + clipped.0).abs() < 1e-6, "{rows:?}");
    assert_eq!(rows[2..4], [0.0, 0.0], "the second step was dropped");
    assert!(rows[4] < -0.9, "{rows:?}");
    job.finish().unwrap();
}

#[test]
fn loops_continue_clock_and_evaluation_sees_all_pushes() {
    let cluster = TestCluster::start();
    let data = cluster.file("clicks.csv", &clicks(64));
    let job = cluster.job("loops");
    let users = counting(&job, "user");
    let items = counting(&job, "item");
    let vars = VarStore::new(Device::Cpu);
    let weight = vars.root().zeros("weight", &[1]);
    job.dense("net", &vars, Sgd::lr(1.0)).unwrap();
    let out = cluster.path("out");
    let mut pushed = 0;
    for epochs in 1..=2 {
        let train = job.train(Paths::new([&data]), click_features(&users, &items));
        let options = TrainOptions {
            epochs,
            pipeline_depth: Some(2),
            log_dir: Some(out.clone()),
            log_every: "1step".into(),
            ..unshuffled(8)
        };
        let mut steps = train.options(&options).unwrap().start().unwrap();
        while let Some(step) = steps.next().unwrap() {
            assert_eq!(step.clock(), pushed);
            assert_eq!(job.progress().unwrap(), 8 * pushed);
            // The weight increases by 1 in each step.
            step.backward(&-weight.sum(Kind::Float)).unwrap().push().unwrap();
            pushed += 1;
            let mut seen = 0.0;
            let observe = |step: &downpour::Step| {
                seen = floats(&weight)[0];
                Ok(Tensor::zeros([step.len() as i64], (Kind::Float, Device::Cpu)))
            };
            job.evaluate(Paths::new([&data]), observe).unwrap();
            assert_eq!(seen, pushed as f32);
        }
        steps.finish().unwrap();
    }
    assert_eq!(pushed, 16);
    assert_eq!(job.progress().unwrap(), 128);
    let log = std::fs::read_to_string(out.join("metrics.jsonl")).unwrap();
    assert_eq!(log.lines().count(), 16, "{log}");
    assert!(log.lines().last().unwrap().contains("\"total_samples\":128"), "{log}");
    job.finish().unwrap();
}

#[test]
fn pooled_and_unpooled_gradients_are_summed() {
    let cluster = TestCluster::start();
    let data = cluster.file("bags.csv", "l,y\n4|5,0\n,0\n4,0\n");
    let job = cluster.job("apart");
    let table = Table::dim(1).optimizer(Sgd::lr(1.0)).init(Init::Constant(1.0));
    let table = job.table("t", table).unwrap();
    let features = Features::new().bag("l", &table, Pooling::Mean).separated_by("|").label("y");
    let mut steps = job.train(Paths::new([data]), features).start().unwrap();
    let step = steps.next().unwrap().expect("a step");
    let rows = step.unpooled_embedding_at(0);
    assert_eq!(rows.size(), [3, 1]);
    // Each occurrence of a key gets a gradient of 1, plus its share of the mean.
    let loss = rows.square().sum(Kind::Float) * 0.5 + step.embedding("l").sum(Kind::Float);
    step.backward(&loss).unwrap().push().unwrap();
    assert!(steps.next().unwrap().is_none());
    let rows = floats(&job.rows(&table, &[table.key("4"), table.key("5")]).unwrap());
    assert_eq!(rows, [1.0 - 2.0 - 1.5, 1.0 - 1.0 - 0.5]);
    job.finish().unwrap();
}

#[test]
fn stacked_embeddings_match_individual_features() {
    let cluster = TestCluster::start();
    let data = cluster.file("all.csv", "a,b,none,l,p,y\n1,2,,4|5,1|7|8,0\n2,,,,7,0\n1,1,,4,,0\n");
    let run = |name: &str, stack: fn(&Step) -> Vec<Tensor>| {
        let job = cluster.job_with(name, JobOptions { seed: Some(1), ..JobOptions::default() });
        let table = || Table::dim(17).init(Init::Uniform { low: -1.0, high: 1.0 });
        let [t, u, empty] = ["t", "u", "empty"].map(|name| job.table(name, table()).unwrap());
        let features = Features::new().one("a", &t).one("none", &empty);
        let features = features.bag("l", &u, Pooling::Mean).separated_by("|").one("b", &t);
        let features =
            features.bag("p", &u, Pooling::Padded).separated_by("|").max_len(2).label("y");
        let mut steps = job
            .train(Paths::new([&data]), features)
            .options(&unshuffled(3))
            .unwrap()
            .start()
            .unwrap();
        let step = steps.next().unwrap().expect("a step");
        // Reading under `no_grad` first must not prevent training.
        let mut numbers: Vec<f32> = tch::no_grad(|| stack(&step)).iter().flat_map(floats).collect();
        let parts = stack(&step);
        assert_eq!([parts[0].size(), parts[1].size()], [[3, 5, 1], [3, 5, 16]]);
        let factors = Tensor::arange(240, (Kind::Float, Device::Cpu)).view_as(&parts[1]) / 64;
        let terms = [&parts[0], &(&parts[1] * factors), &step.embedding("a").square()];
        let loss: Tensor = terms.map(|term| term.sum(Kind::Float)).iter().sum();
        let grads = step.backward(&loss).unwrap();
        assert_eq!(grads.inspect().map(|one| one.name).collect::<Vec<_>>(), ["t", "u"]);
        numbers.extend(grads.inspect().flat_map(|one| floats(&one.tensor)));
        grads.push().unwrap();
        assert!(steps.next().unwrap().is_none());
        job.finish().unwrap();
        Tensor::from_slice(&numbers)
    };
    let stacked = run("stacked", |step| step.stacked_embeddings(&[1, 16]));
    let by_hand = run("by-hand", |step| {
        let mut rows: Vec<Tensor> = step.features().map(|name| step.embedding(name)).collect();
        rows[4] = rows[4].sum_dim_intlist(1, false, Kind::Float);
        Tensor::stack(&rows, 1).split_with_sizes([1, 16], 2)
    });
    assert!(stacked.allclose(&by_hand, 1e-5, 1e-5, false), "{stacked} {by_hand}");
}

#[test]
fn persistent_non_finite_gradients_fail_even_with_skip() {
    let cluster = TestCluster::start();
    let data = cluster.file("clicks.csv", &clicks(400));
    let job = cluster.job("never");
    let users = counting(&job, "user");
    let items = counting(&job, "item");
    let train = job.train(Paths::new([&data]), click_features(&users, &items));
    let train = train.options(&unshuffled(2)).unwrap();
    let mut steps = train.on_nonfinite(downpour::OnNonFinite::Skip).start().unwrap();
    let ended = loop {
        let step = steps.next().unwrap().expect("the run must fail before the data ends");
        // The square root is not differentiable at 0, where all rows start.
        let loss = step.embedding("user").square().sum(Kind::Float).sqrt();
        if let Err(error) = step.backward(&loss).and_then(downpour::Grads::push) {
            break error;
        }
    };
    assert!(matches!(ended, Error::Engine(downpour::EngineError::NonFinite(_))), "{ended}");
}

#[test]
fn first_worker_initializes_dense_values() {
    let cluster = TestCluster::start();
    let weights = |value: f64| {
        let vars = VarStore::new(Device::Cpu);
        let tensor = vars.root().var("w", &[3, 2], nn::Init::Const(value));
        (vars, tensor)
    };
    let jobs = [1.0, 2.0].map(|value| {
        let job = cluster.job("dense");
        let (vars, tensor) = weights(value);
        job.dense("net", &vars, Adam::lr(0.1)).unwrap();
        assert_eq!(floats(&tensor), [1.0; 6], "the worker with initial value {value}");
        job
    });
    let (vars, tensor) = weights(3.0);
    jobs[0].dense("net", &vars, Adam::lr(0.2)).unwrap();
    assert_eq!(floats(&tensor), [1.0; 6], "another learning rate keeps the weights");
    let vars = VarStore::new(Device::Cpu);
    _ = vars.root().zeros("w", &[3, 3]);
    let other = jobs[0].dense("net", &vars, Adam::lr(0.1)).unwrap_err().to_string();
    assert!(other.contains("net/w") && other.contains("shape"), "{other}");
    let (vars, tensor) = weights(4.0);
    jobs[1].existing_dense("net", &vars).unwrap();
    assert_eq!(floats(&tensor), [1.0; 6]);
    jobs.iter().for_each(|job| job.finish().unwrap());
}

#[test]
fn misuse_returns_actionable_errors() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let inside = runtime.block_on(async { Cluster::connect("127.0.0.1:1").err() });
    assert!(matches!(inside, Some(Error::Engine(downpour::EngineError::InsideRuntime))));

    let cluster = TestCluster::start();
    let data = cluster.file("keys.csv", "a,y\n1,0\n2,0\n");
    let job = cluster.job("misuse");
    let table = counting(&job, "t");
    let features = || Features::new().one("a", &table).raw().label("y");
    let mut steps = job
        .train(Paths::new([&data]), features())
        .options(&unshuffled(1))
        .unwrap()
        .start()
        .unwrap();
    let step = steps.next().unwrap().expect("a step");
    let second = steps.next().unwrap_err().to_string();
    assert!(second.contains("push or drop"), "{second}");
    let evaluated = job.evaluate(Paths::new([&data]), |step| Ok(step.labels())).unwrap_err();
    assert!(evaluated.to_string().contains("open"), "{evaluated}");
    let loss = step.backward(&Tensor::from(1.0f32)).unwrap_err().to_string();
    assert!(loss.contains("no variable"), "{loss}");
    let step = steps.next().unwrap().expect("a step");
    let loss = step.embedding("a");
    let many = step.backward(&loss).unwrap_err().to_string();
    assert!(many.contains("must be a scalar"), "{many}");
    assert!(steps.next().unwrap().is_none());

    let options = TrainOptions { epochs: 2, pipeline_depth: Some(2), ..unshuffled(2) };
    let train = job.train(Paths::new([&data]), features()).options(&options).unwrap();
    let mut steps = train.start().unwrap();
    let step = steps.next().unwrap().expect("a step");
    let over = steps.next().unwrap_err().to_string();
    assert!(over.contains("a step is open"), "there is no second batch: {over}");
    // Following the error's advice loses nothing.
    push_ones(step);
    steps.finish().unwrap();
    assert_eq!(floats(&job.rows(&table, &[1, 2]).unwrap()), [-1.0; 4]);

    let options = JobOptions { seed: Some(8), ..JobOptions::default() };
    let other = cluster
        .cluster
        .job("misuse")
        .options(&options)
        .unwrap()
        .open()
        .map(drop)
        .unwrap_err()
        .to_string();
    assert!(other.contains("seed"), "{other}");
    let same =
        cluster.job_with("misuse", JobOptions { min_in_sync: Some(1), ..JobOptions::default() });
    same.finish().unwrap();
    let none = cluster.cluster.job("none").existing().open().map(drop).unwrap_err().to_string();
    assert!(none.contains("none"), "{none}");
    let table = job.table("t", Table::dim(3)).unwrap_err().to_string();
    assert!(table.contains("\"t\"") && table.contains("dim"), "{table}");
    let missing = || Features::new().one("nothing", &counting(&job, "t")).label("y");
    let other = job.train(Paths::new([&data]), missing()).start().map(drop).unwrap_err();
    assert!(other.to_string().contains("feature `nothing` is new"), "{other}");
    let missing = job.train(Paths::new([&data]), missing().unchecked()).start().map(drop);
    let missing = missing.unwrap_err().to_string();
    assert!(missing.contains("nothing") && missing.contains("keys.csv"), "{missing}");
    job.finish().unwrap();
}

#[test]
fn padded_features_and_masks_line_up() {
    let cluster = TestCluster::start();
    let data = cluster.file("lists.csv", "l,y\n4|5,0\n,1\n6|4|5,1\n");
    let job = cluster.job("padded");
    let init = Init::Constant(1.0);
    let table = job.table("t", Table::dim(2).init(init)).unwrap();
    let features =
        Features::new().bag("l", &table, Pooling::Padded).separated_by("|").max_len(2).label("y");
    let evaluation = job.evaluation(Paths::new([data]), features);
    evaluation
        .for_each(|step| {
            assert_eq!(floats(&step.mask("l")), [1.0, 1.0, 0.0, 0.0, 1.0, 1.0]);
            let rows = step.embedding("l");
            assert_eq!(rows.size(), [3, 2, 2]);
            assert_eq!(
                floats(&rows.sum_dim_intlist(2, false, Kind::Float)),
                [2.0, 2.0, 0.0, 0.0, 2.0, 2.0]
            );
            Ok(())
        })
        .unwrap();
    job.finish().unwrap();
}

#[test]
fn batch_without_keys_trains_nothing() {
    let cluster = TestCluster::start();
    let data = cluster.file("keys.csv", "a,y\n1,0\n,1\n");
    let job = cluster.job("missing");
    let table = counting(&job, "t");
    let features = Features::new().one("a", &table).raw().label("y");
    let train = job.train(Paths::new([data]), features).options(&unshuffled(1)).unwrap();
    let mut steps = train.start().unwrap();
    while let Some(step) = steps.next().unwrap() {
        push_ones(step);
    }
    assert_eq!(floats(&job.rows(&table, &[1]).unwrap()), [-1.0, -1.0]);
    job.finish().unwrap();
}

#[test]
fn handles_may_be_shared_between_threads() {
    fn shared<T: Clone + Send + Sync>() {}
    shared::<Cluster>();
    shared::<Job>();
    shared::<downpour::TableHandle>();
}
