//! A custom training loop with two embedding tables, a multi-valued feature, dense features, an MLP
//! and negatives sampled during the step.
//!
//! Run it against any cluster, such as one started by `psctl local`:
//!
//! ```text
//! cargo run -p downpour --example custom_loop -- 127.0.0.1:7070
//! ```
//!
//! The example generates a small click dataset in which users click items whose ID has the same
//! parity as their own.

use std::fmt::Write as _;

use downpour::{
    Adagrad, Adam, Cluster, Features, Paths, Pooling, Result, Step, Table, TrainOptions,
};
use tch::nn::{self, Module};
use tch::{Device, Kind, Tensor};

fn main() -> Result<()> {
    let coordinators = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7070".into());
    let dir = std::env::temp_dir().join(format!("downpour-custom-loop-{}", std::process::id()));
    let train = dir.join("train.csv");
    let test = dir.join("test.csv");
    let written = std::fs::create_dir_all(&dir)
        .and_then(|()| std::fs::write(&train, clicks(0..10_000)))
        .and_then(|()| std::fs::write(&test, clicks(10_000..12_000)));
    written.expect("the temporary directory is writable");

    // The API is blocking. The SDK owns its runtime.
    let cluster = Cluster::connect(&coordinators)?;
    let job = cluster.job("custom-loop").open()?; // Creates the job, or joins it if it exists.
    let items = job.table("item", Table::dim(16).optimizer(Adagrad::lr(0.05)))?;
    let users = job.table("user", Table::dim(32).optimizer(Adagrad::lr(0.05)))?;
    let vars = nn::VarStore::new(Device::Cpu);
    let net = mlp(&vars.root());
    job.dense("net", &vars, Adam::lr(1e-3))?; // The first worker initializes the weights.

    let features = Features::new() // Maps columns to tables, for prefetching.
        .one("user_id", &users)
        .one("item_id", &items)
        .bag("last_items", &items, Pooling::Mean) // Shares a table. An empty list gives zeros.
        .separated_by("|")
        .dense(["price", "hour"])
        .label("click")
        .weight("w");
    let paths = Paths::new([train.display().to_string()]);
    let options = TrainOptions { batch_size: 256, epochs: 6, ..TrainOptions::default() };
    let mut steps = job.train(paths, features).options(&options)?.start()?;

    while let Some(step) = steps.next()? {
        // Keys chosen during the step can be looked up too. Their gradients are merged with those
        // of the features.
        let negatives: Vec<u64> =
            (0..64).map(|i| items.key(((step.clock() * 64 + i) * 7 % 500).to_string())).collect();
        let negatives = step.lookup(&items, &negatives)?;
        // Penalize similarity between the sampled items and the items that were shown.
        let similarity =
            step.embedding("item_id").matmul(&negatives.tr()).square().mean(Kind::Float);
        let loss = cross_entropy(&predict(&net, &step), &step) + similarity * 0.1;
        let mut grads = step.backward(&loss)?; // Consumes the step. Runs on this thread.
        grads.clip_norm(10.0)?;
        grads.push()?; // Queues the push. Errors surface in `next()`.
    }
    let report =
        job.evaluate(Paths::new([test.display().to_string()]), |step| Ok(predict(&net, step)))?;
    println!(
        "AUC {:.4}, log loss {:.4}",
        report.auc.unwrap_or(f64::NAN),
        report.logloss.unwrap_or(f64::NAN)
    );
    // Cleanup is best effort.
    _ = std::fs::remove_dir_all(&dir);
    job.finish()
}

fn mlp(root: &nn::Path) -> nn::Sequential {
    nn::seq()
        .add(nn::linear(root / "hidden", 32 + 16 + 16 + 2, 64, nn::LinearConfig::default()))
        .add_fn(Tensor::relu)
        .add(nn::linear(root / "output", 64, 1, nn::LinearConfig::default()))
}

fn predict(net: &nn::Sequential, step: &Step) -> Tensor {
    let rows = ["user_id", "item_id", "last_items"].map(|feature| step.embedding(feature));
    let x = Tensor::cat(&[&rows[0], &rows[1], &rows[2], &step.dense()], 1);
    net.forward(&x).squeeze_dim(1)
}

fn cross_entropy(logits: &Tensor, step: &Step) -> Tensor {
    let labels = step.labels();
    let weights = Some(step.loss_weights());
    logits.binary_cross_entropy_with_logits(&labels, weights, None, tch::Reduction::Mean)
}

fn clicks(rows: std::ops::Range<u64>) -> String {
    let mut text = String::from("user_id,item_id,last_items,price,hour,click,w\n");
    for i in rows {
        // The SplitMix64 multiplier mixes the row numbers well enough for toy data.
        let random = |n: u64| (i * 8 + n).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 33;
        let user = random(0) % 300;
        let item = random(1) % 500;
        let price = random(2) % 100;
        let hour = i % 24;
        let last: Vec<String> = (3..3 + i % 4).map(|n| (random(n) % 500).to_string()).collect();
        let click = u64::from(user % 2 == item % 2) ^ u64::from(random(7) % 10 == 0);
        let last = last.join("|");
        let price = price as f64 / 100.0;
        let hour = hour as f64 / 24.0;
        writeln!(text, "{user},{item},{last},{price:.2},{hour:.2},{click},1")
            .expect("writing to a string");
    }
    text
}
