//! Tests the gate with scores that are drawn at random. `--nocapture` shows the figures.

use super::*;
use crate::hash::mix64;

const HOUR_MS: u64 = 3_600_000;
const HOURS: usize = 30 * 24;
const NIGHT_HOURS: usize = 8;
const POSITIVE_RATE: f64 = 0.01;
const AUC: Limits = Limits { window_ms: HOUR_MS, auc_min: finite(0.65), log_loss_max: None };
const LOG_LOSS: Limits = Limits { window_ms: HOUR_MS, auc_min: None, log_loss_max: finite(0.065) };
const BOTH: Limits = Limits { auc_min: AUC.auc_min, ..LOG_LOSS };
/// Has an AUC of 0.75 and a log loss of 0.052.
const GOOD: Model = Model { separation: 0.954, bias: 0.0 };
/// Has an AUC of 0.55 and a log loss of 0.078.
const BAD: Model = Model { separation: 0.178, bias: 1.55 };
/// Has an AUC of 0.65 and a log loss of 0.065.
const AT_THE_LIMIT: Model = Model { separation: 0.545, bias: 1.15 };

const fn finite(value: f64) -> Option<Finite> {
    Some(Finite(value.to_bits()))
}

struct Random(u64);

impl Random {
    fn uniform(&mut self) -> f64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        (mix64(self.0) >> 11) as f64 / (1_u64 << 53) as f64
    }

    fn normal(&mut self) -> f64 {
        let radius = (-2.0 * (1.0 - self.uniform()).ln()).sqrt();
        radius * (std::f64::consts::TAU * self.uniform()).cos()
    }
}

/// Sees a normal feature whose mean is `separation` higher for positives, and adds `bias` to the
/// true logit.
struct Model {
    separation: f64,
    bias: f64,
}

impl Model {
    fn score(&self, samples: usize, random: &mut Random) -> Scores {
        let prior = (POSITIVE_RATE / (1.0 - POSITIVE_RATE)).ln() + self.bias;
        let mut scores = Scores::default();
        for _ in 0..samples {
            let label = f64::from(random.uniform() < POSITIVE_RATE);
            let feature = random.normal() + self.separation * (label - 0.5);
            scores.add((prior + self.separation * feature) as f32, label as f32, 1.0);
        }
        scores
    }

    /// Returns the scores of each hour's tasks.
    fn month(&self, hours: usize, random: &mut Random) -> Vec<Vec<Scores>> {
        let tasks = |hour| {
            let (tasks, samples) = if is_night(hour) { (1, 1000) } else { (6, 5000) };
            (0..tasks).map(|_| self.score(samples, random)).collect()
        };
        (0..hours).map(tasks).collect()
    }
}

fn is_night(hour: usize) -> bool {
    hour % 24 >= 24 - NIGHT_HOURS
}

/// A job with one worker, which saves once per hour.
#[derive(Clone)]
struct Job {
    quality: Quality,
    recent: Scores,
    hours: u32,
}

impl Job {
    fn new(limits: Limits) -> Self {
        let mut quality = Quality { limits, ..Quality::default() };
        quality.accept(0, Some("history"));
        Self { quality, recent: Scores::default(), hours: 0 }
    }

    fn now(&self) -> Times {
        Times { clock_ms: u64::from(self.hours) * HOUR_MS, written_ms: 0 }
    }

    fn train_an_hour(&mut self, tasks: &[Scores]) {
        for scores in tasks {
            self.quality.add(scores, self.now());
            self.recent.merge(scores);
            if let Some(breach) = self.quality.limits.sudden_breach(&mut self.recent) {
                self.quality.fail(breach);
            }
        }
        self.hours += 1;
        self.quality.close_if_due(self.now(), self.hours, false);
        let candidate = Candidate { checkpoint: self.hours.to_string(), tasks: self.hours };
        self.quality.add_candidate(candidate, self.hours);
    }

    /// Returns how many hours of training the served checkpoint has.
    fn served_hours(&self) -> u32 {
        self.quality.approved.as_ref().unwrap().tasks
    }
}

#[test]
fn a_month_of_quiet_nights_withholds_only_a_bad_model() {
    let mut random = Random(1);
    let good = GOOD.month(HOURS, &mut random);
    let bad = BAD.month(HOURS, &mut random);
    for (name, limits) in [("AUC", AUC), ("log loss", LOG_LOSS), ("both", BOTH)] {
        let mut job = Job::new(limits);
        let mut withheld = 0;
        let mut age_max = 0;
        // The number of turns to the bad model that took 0, 1, 2 or 3 daytime windows to withhold.
        let mut delays = [0; 4];
        for (hour, tasks) in good.iter().enumerate() {
            if hour < HOURS - 24 {
                delays[daytime_windows_until_withheld(job.clone(), &bad)] += 1;
            }
            job.train_an_hour(tasks);
            withheld += usize::from(job.quality.objection().is_some());
            age_max = age_max.max(job.hours - job.served_hours());
        }
        println!(
            "{name}: the good model is withheld in {withheld} of {HOURS} windows, and served at \
             most {age_max} hours late; the bad one is withheld after 0 to 3 windows: {delays:?}"
        );
        assert_eq!(job.quality.breach, None);
        assert!(withheld * 100 < HOURS);
        assert!(age_max <= NIGHT_HOURS as u32 + 4);
    }
}

/// Goes on with the hours of a `bad` model, and checks that none of its checkpoints is served.
fn daytime_windows_until_withheld(mut job: Job, bad: &[Vec<Scores>]) -> usize {
    let good_hours = job.hours;
    let mut windows = 0;
    for (hour, tasks) in bad.iter().enumerate().skip(good_hours as usize).take(24) {
        windows += usize::from(job.quality.objection().is_none() && !is_night(hour));
        job.train_an_hour(tasks);
    }
    assert!(windows <= 3 && job.quality.objection().is_some(), "after hour {good_hours}");
    assert!(job.served_hours() <= good_hours, "after hour {good_hours}");
    windows
}

#[test]
fn a_model_at_its_limit_is_doubted_but_needs_no_operator() {
    let hours = AT_THE_LIMIT.month(5 * 24, &mut Random(2));
    for limits in [AUC, LOG_LOSS] {
        let mut job = Job::new(limits);
        let mut doubted = 0;
        for tasks in &hours {
            job.train_an_hour(tasks);
            doubted += usize::from(job.quality.doubt.is_some());
        }
        assert_eq!(job.quality.breach, None);
        assert!(doubted > hours.len() / 4 && job.served_hours() > 0, "{doubted}");
    }
}

#[test]
fn windows_with_few_positives_decide_together() {
    let mut random = Random(3);
    for limits in [AUC, LOG_LOSS] {
        for (model, is_served) in [(GOOD, true), (BAD, false)] {
            let mut job = Job::new(limits);
            for hour in 0..48 {
                job.train_an_hour(&[model.score(1000, &mut random)]);
                if hour < 5 {
                    assert!(job.quality.windows.is_empty() && job.quality.objection().is_none());
                    assert!(job.quality.shortage().unwrap().contains("100 positives"));
                }
            }
            assert_eq!(job.quality.objection().is_none(), is_served);
            assert_eq!(job.served_hours() > 0, is_served);
        }
    }
}

#[test]
fn absent_positives_fail_only_where_many_are_expected() {
    for limits in [AUC, LOG_LOSS] {
        for (samples, is_breach) in [(1000, false), (30_000, true)] {
            let mut job = Job::new(limits);
            job.train_an_hour(&[GOOD.score(30_000, &mut Random(4))]);
            // The model has learned the broken label, so its log loss is excellent.
            let mut zeros = Scores::default();
            (0..samples).for_each(|_| zeros.add(-12.0, 0.0, 1.0));
            job.train_an_hour(&[zeros]);
            assert_eq!(job.quality.breach.is_some(), is_breach);
            assert_eq!(job.served_hours(), 0);
        }
    }
}

#[test]
fn one_heavy_sample_decides_nothing() {
    let mut scores = GOOD.score(30_000, &mut Random(5));
    scores.add(-9.0, 1.0, 1e6);
    let mut job = Job::new(BOTH);
    job.train_an_hour(&[scores]);
    assert!(job.quality.windows.is_empty() && job.quality.objection().is_none());
}
