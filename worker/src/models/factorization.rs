use std::collections::BTreeMap;

use downpour_core::hash::mix64;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};
use serde::Serialize;
use tch::{Kind, Tensor};

use super::catalog::is_positive;
use super::{Catalog, weighted_mean};
use crate::metrics::{Coverage, Ranking, ranks_of};
use crate::{Error, Job, Result, Step, TableHandle};

/// Matrix factorization trained with Bayesian Personalized Ranking (Rendle et al., 2009,
/// <https://arxiv.org/abs/1205.2618>).
///
/// The loss ranks an item that the user interacted with above a negative sampled uniformly from the
/// catalog.
#[derive(Debug)]
pub struct MatrixFactorization {
    users: TableHandle,
    items: TableHandle,
    seen: Catalog,
    /// All item keys, for negative sampling.
    candidates: Vec<u64>,
    l2: f64,
    seed: u64,
}

/// Ranking metrics of a test set against the full catalog, excluding each user's training items.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RankingReport {
    /// Number of users in the test set.
    pub users: u64,
    /// Number of items in the catalog.
    pub items: u64,
    /// Number of test users that are not in the training data. They are ranked too, with their
    /// initial embeddings.
    pub unknown_users: u64,
    /// The metrics by name: `hr@k`, `ndcg@k` and `recall@k`. `None` if no user is covered.
    #[serde(flatten)]
    pub values: BTreeMap<String, Option<f64>>,
    /// The users that each metric covers. A user whose test items all occur with that user in the
    /// training data is left out.
    pub coverage: BTreeMap<String, Coverage>,
}

impl MatrixFactorization {
    /// Creates the model.
    ///
    /// `seen` is the training data. Negatives are sampled from its items, avoiding those that the
    /// user interacted with. `l2` is the L2 penalty on the embeddings used in each step. `seed`
    /// should differ between workers.
    ///
    /// # Errors
    /// Fails if the tables' dimensions differ or `seen` has fewer than two items or no interaction.
    pub fn new(
        users: TableHandle,
        items: TableHandle,
        seen: Catalog,
        l2: f64,
        seed: u64,
    ) -> Result<Self> {
        if users.dim() != items.dim() {
            return Err(Error::usage("mf-bpr needs the same `dim` for users and items"));
        }
        let candidates = seen.items();
        if candidates.len() < 2 {
            return Err(Error::usage("mf-bpr needs at least two items in the training data"));
        }
        if seen.users().next().is_none() {
            return Err(Error::usage(
                "mf-bpr trains on the rows whose label is above 0, but the training data has none; \
                 correct the label, or remove it from the schema",
            ));
        }
        Ok(Self { users, items, seen, candidates, l2, seed })
    }

    /// Returns the score of each pair, with shape `[batch]`, from `[batch, dim]` embeddings.
    pub fn score(users: &Tensor, items: &Tensor) -> Result<Tensor> {
        Ok(users.f_mul(items)?.f_sum_dim_intlist(1, false, Kind::Float)?)
    }

    /// Returns the scalar BPR loss: the weighted mean of −ln σ(⟨user, item⟩ − ⟨user, negative⟩),
    /// plus the L2 penalty. Rows whose first label is 0 or missing contribute to neither.
    pub fn loss(&self, step: &Step) -> Result<Tensor> {
        let negatives = step.lookup(&self.items, &self.sample_negatives(step))?;
        let user = step.embedding_at(0);
        let item = step.embedding_at(1);
        let difference = Self::score(&user, &item.f_sub(&negatives)?)?;
        let batch = step.batch();
        // Returns 1 for each interaction and 0 for each other row, repeated `count(row)` times.
        let mask = |count: &dyn Fn(usize) -> usize| {
            let of_row = |row| std::iter::repeat_n(f32::from(is_positive(batch, row)), count(row));
            let values = Vec::from_iter((0..batch.rows()).flat_map(of_row));
            Tensor::f_from_slice(&values)?.f_to_device(user.device())
        };
        let positives = mask(&|_| 1)?;
        let weights = step.weights().f_mul(&positives)?;
        let loss = weighted_mean(&difference.f_log_sigmoid()?.f_neg()?, &weights)?;
        if self.l2 == 0.0 {
            return Ok(loss);
        }
        let squares = |rows: &Tensor, mask: &Tensor| {
            rows.square().f_mul(&mask.f_unsqueeze(1)?)?.f_sum(Kind::Float)
        };
        let of_feature = |index: usize| {
            let mask = mask(&|row| batch.features[index].row(row).len())?;
            squares(&step.unpooled_embedding_at(index), &mask)
        };
        let sum =
            of_feature(0)?.f_add(&of_feature(1)?)?.f_add(&squares(&negatives, &positives)?)?;
        let interactions = (0..batch.rows()).filter(|&row| is_positive(batch, row)).count();
        let penalty = sum.f_mul_scalar(self.l2 / interactions.max(1) as f64)?;
        Ok(loss.f_add(&penalty)?)
    }

    /// Samples one negative per row by rejection sampling. For a user with nearly all items, the
    /// result may be a seen item.
    fn sample_negatives(&self, step: &Step) -> Vec<u64> {
        const TRIES: u64 = 20;
        let users = &step.batch().features[0];
        let seed = mix64(self.seed ^ mix64(step.clock().wrapping_add(1)));
        let mut rng = SplitMix64::seed_from_u64(seed);
        let mut draw = || {
            // The high half of a 64 × 64-bit product gives a uniform index without a division.
            let scaled = u128::from(rng.next_u64()) * self.candidates.len() as u128;
            self.candidates[(scaled >> 64) as usize]
        };
        let is_unseen =
            |row: usize, item| users.row(row).iter().all(|&user| !self.seen.has(user, item));
        (0..step.len())
            .map(|row| {
                let mut item = draw();
                for _ in 1..TRIES {
                    if is_unseen(row, item) {
                        break;
                    }
                    item = draw();
                }
                item
            })
            .collect()
    }

    /// Ranks the catalog for every user in `test`, and reports `hr@k`, `ndcg@k` and `recall@k` for
    /// each cutoff in `ks`. Each user counts once, regardless of sample weights.
    pub fn rank(&self, job: &Job, test: &Catalog, ks: &[usize]) -> Result<RankingReport> {
        let mut catalog = self.seen.items();
        catalog.extend(test.items());
        catalog.sort_unstable();
        catalog.dedup();
        let index_of = |item: &u64| catalog.binary_search(item).ok();
        job.inner.wait_for_pushes()?;
        job.inner.require_whole_model()?;
        let items = job.rows(&self.items, &catalog)?.f_tr()?;
        let mut ranking = Ranking::at(ks);
        let users: Vec<(u64, Vec<usize>)> = test
            .users()
            .map(|(user, items)| (user, items.iter().filter_map(index_of).collect()))
            .collect();
        let seen: BTreeMap<u64, Vec<usize>> = self
            .seen
            .users()
            .map(|(user, items)| (user, items.iter().filter_map(index_of).collect()))
            .collect();
        for chunk in users.chunks(USERS_PER_CHUNK) {
            let keys: Vec<u64> = chunk.iter().map(|(user, _)| *user).collect();
            let scores = job.rows(&self.users, &keys)?.f_matmul(&items)?;
            for (row, (user, relevant)) in chunk.iter().enumerate() {
                let mut of_user = vec![0f32; catalog.len()];
                scores.get(row as i64).f_copy_data(&mut of_user, catalog.len())?;
                let seen_items: &[usize] = seen.get(user).map_or(&[], Vec::as_slice);
                ranking.add(&ranks_of(&of_user, relevant, seen_items), 1.0);
            }
        }
        let values = ranking.by_name();
        Ok(RankingReport {
            users: users.len() as u64,
            items: catalog.len() as u64,
            unknown_users: users.iter().filter(|(user, _)| !seen.contains_key(user)).count() as u64,
            coverage: values.keys().map(|name| (name.clone(), ranking.coverage())).collect(),
            values,
        })
    }
}

/// Number of users that are scored at a time. Bounds memory use.
const USERS_PER_CHUNK: usize = 256;
