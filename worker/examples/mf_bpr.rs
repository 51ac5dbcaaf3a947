//! Matrix factorization trained with Bayesian personalized ranking (Rendle et al., 2009,
//! <https://arxiv.org/abs/1205.2618>). The loss ranks an item that the user has interacted with
//! above a random one that the user has not.
//!
//! Run it against any cluster, such as one started by `psctl local`:
//!
//! ```text
//! cargo run -p downpour --example mf_bpr -- 127.0.0.1:7070
//! ```
//!
//! The example generates interactions in which users like the items whose ID equals their own
//! modulo 4. It holds one item of each user out, and prints how well the model ranks it.

use std::fmt::Write as _;

use downpour::metrics::{Ranking, ranks_of};
use downpour::{Adagrad, Cluster, Features, Init, Paths, Table, TrainOptions};
use tch::{Device, Kind, Tensor};

const USERS: u64 = 80;
const ITEMS: u64 = 160;
const DIM: u32 = 8;
/// The factor of the L2 penalty on the rows of a step.
const L2: f64 = 1e-3;

fn main() -> anyhow::Result<()> {
    let coordinators = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7070".into());
    let mut text = String::from("user,item\n");
    for user in 0..USERS {
        for item in training_items(user) {
            writeln!(text, "{user},{item}")?;
        }
    }
    let file = tempfile::NamedTempFile::with_suffix(".csv")?;
    std::fs::write(&file, text)?;

    let job = Cluster::connect(&coordinators)?.job("mf-bpr").open()?;
    // Products of zeros have no gradient, so the rows must start from random values.
    let init = Init::Normal { mean: 0.0, std: 0.1 };
    let table = || Table::dim(DIM).init(init).optimizer(Adagrad::lr(0.3));
    let users = job.table("user", table())?;
    let items = job.table("item", table())?;
    // With `raw`, an ID is its own key. Other IDs become keys through `items.key`.
    let features = Features::new().one("user", &users).raw().one("item", &items).raw();
    let options = TrainOptions { batch_size: 90, epochs: 25, ..TrainOptions::default() };
    let data = Paths::new([file.path().display().to_string()]);
    let mut steps = job.train(data, features).options(&options)?.start()?;
    while let Some(step) = steps.next()? {
        let batch_users = &step.batch().features[0].keys;
        let negatives = Vec::from_iter(batch_users.iter().map(|&user| sample_negative(user)));
        let negative = step.lookup(&items, &negatives)?;
        let user = step.embedding("user");
        let positive = step.embedding("item");
        let margin = (&user * (&positive - &negative)).sum_dim_intlist(1, false, Kind::Float);
        let squares = (user.square() + positive.square() + negative.square()).sum(Kind::Float);
        let loss = (squares * L2 - margin.log_sigmoid().sum(Kind::Float)) / step.len() as f64;
        step.backward(&loss)?.push()?;
    }

    // Rank all items for each user, except those that the user was trained on.
    let user_rows = job.rows(&users, &Vec::from_iter(0..USERS))?;
    let item_rows = job.rows(&items, &Vec::from_iter(0..ITEMS))?;
    let scores = Vec::<Vec<f32>>::try_from(user_rows.matmul(&item_rows.tr()))?;
    let mut ranking = Ranking::at(&[10]);
    for (user, scores) in (0..USERS).zip(&scores) {
        let mut seen = Vec::from_iter(training_items(user).map(|item| item as usize));
        seen.sort_unstable();
        ranking.add(&ranks_of(scores, &[liked_item(user, 0) as usize], &seen), 1.0);
    }
    println!("{}", serde_json::to_string(&ranking.by_name())?);
    Ok(job.finish()?)
}

/// Returns one of the ten items that `user` has interacted with. Number 0 is the test item.
fn liked_item(user: u64, number: u64) -> u64 {
    user % 4 + 4 * ((user * 7 + number * 11) % (ITEMS / 4))
}

fn training_items(user: u64) -> impl Iterator<Item = u64> {
    (1..10).map(move |number| liked_item(user, number))
}

/// Draws uniformly from the items that are not in the training data of `user`.
fn sample_negative(user: u64) -> u64 {
    loop {
        let drawn = Tensor::randint(ITEMS as i64, [1], (Kind::Int64, Device::Cpu));
        let item = drawn.int64_value(&[0]) as u64;
        if training_items(user).all(|seen| seen != item) {
            return item;
        }
    }
}
