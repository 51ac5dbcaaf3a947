//! Decides from validation metrics whether to keep the model, lower the learning rate or stop. A
//! pure state machine: no I/O, no time.

use std::str::FromStr;

use downpour_core::setting::Setting;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::metrics::higher_is_better;
use crate::records::unversioned;
use crate::spec::{Every, Paths};
use crate::{Error, Result};

/// A plateau does not lower a learning rate by this much or less. This is PyTorch's default `eps`.
const REDUCTION_MIN: f64 = 1e-8;

/// Periodic validation, with optional early stopping and learning rate reduction.
///
/// # Example
///
/// ```
/// use downpour_engine::{Every, Plateau, Validation};
///
/// let validation = Validation {
///     patience: Some(3),
///     plateau: Some(Plateau { patience: 0, ..Plateau::default() }),
///     ..Validation::every(Every::Epochs(1))
/// };
/// ```
#[derive(Clone, Debug, PartialEq)]
pub struct Validation {
    /// The interval between validations. Steps are those of the fastest worker.
    pub every: Every,
    /// The metric that decides which model is best. Default: `auc` for a binary label, `ndcg@10`
    /// for ranking, and otherwise `rmse`. With several labels, `mean.ndcg@10` if any of them has a
    /// ranking objective, `mean.auc` if any is binary, and otherwise `mean.rmse`.
    pub monitor: Option<Monitor>,
    /// A score is an improvement only if it beats the best one by more than this. Default: 0.
    pub min_delta: f64,
    /// Stops the job after this many consecutive validations without a [gain](Self::min_gain).
    /// Implies `keep_best`. Default: never.
    pub patience: Option<u32>,
    /// The job stops only once all workers together have also taken this many steps since the last
    /// gain. On small data, a few validations are too few steps to show a trend. Default: 0.
    pub patience_steps: u64,
    /// An improvement is a gain if it beats the last gain by this share of what the score has
    /// gained since the first validation, or of the score itself if that is less. A smaller one
    /// still becomes the best model, but uses up patience. Default: 0.
    pub min_gain: f64,
    /// Lowers the learning rate when the score stops improving. Default: never.
    pub plateau: Option<Plateau>,
    /// Takes a checkpoint after each improvement, validates once more after the last epoch, and
    /// restores the best checkpoint when training ends. A trained model is also validated before
    /// the first step, and may stay the best. Default: false.
    pub keep_best: bool,
    /// Identifies the validation data. If it differs from that of the previous validation, the best
    /// score and the patience start afresh. See [`Validation::with_data`]. Default: the data that
    /// the loop's first validation evaluates.
    pub data: String,
    /// The paths of the validation data. Before each validation, their Delta tables return to the
    /// version of the run's earlier validations. See [`Validation::with_data`]. Default: none.
    pub paths: Option<Paths>,
    /// Whether this worker also gets [`Event::Validate`](crate::Event::Validate) to help another.
    /// It must then evaluate with [`Steps::sharing`](crate::Steps::sharing). Default: false.
    pub assists: bool,
}

/// Lowers all learning rates when the score stops improving, as
/// `torch.optim.lr_scheduler.ReduceLROnPlateau` does with `threshold_mode="abs"` and
/// [`Validation::min_delta`] as the threshold. Reductions stop once they would lower the highest
/// rate by at most 1e-8. A loop that declares other rates or restarts the schedules starts without
/// the earlier reductions.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Plateau {
    /// The factor of each reduction, between 0 and 1. Default: 0.1.
    pub factor: f64,
    /// The number of validations without improvement that are tolerated. The next one lowers the
    /// rate. Default: 10.
    pub patience: u32,
    /// The lowest rate, as a fraction of the configured rate. Default: 0.
    pub floor: f64,
}

impl Default for Plateau {
    fn default() -> Self {
        Self { factor: 0.1, patience: 10, floor: 0.0 }
    }
}

/// A metric and the direction in which it improves, parsed from `METRIC[:max|:min]`.
///
/// `LABEL.METRIC` selects one of several labels, and `mean.METRIC` the mean over the labels for
/// which the metric is defined. The direction is optional for built-in metrics.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Monitor {
    /// The name of the metric.
    pub metric: String,
    /// True if higher values are better.
    pub maximize: bool,
}

impl FromStr for Monitor {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        let (metric, maximize) = match text.rsplit_once(':') {
            Some((metric, "max")) => (metric, true),
            Some((metric, "min")) => (metric, false),
            _ => match higher_is_better(text) {
                Some(maximize) => (text, maximize),
                None if text.rsplit('.').next() == Some("calibration") => {
                    return Err("calibration is best at 1, which even a constant prediction \
                                reaches; use normalized_entropy, which penalizes a bad calibration"
                        .into());
                }
                None => {
                    return Err(format!(
                        "unknown metric {text:?}; use auc, user_auc, average_precision, accuracy, \
                         macro_f1, logloss, rmse, normalized_entropy, ndcg@K, hr@K, recall@K, \
                         mrr@K or map@K, or add :max or :min to another name"
                    ));
                }
            },
        };
        Ok(Self { metric: metric.into(), maximize })
    }
}

impl Monitor {
    fn default_for(metrics: &Value) -> Self {
        let labels = labels(metrics);
        // Accuracy is defined for a binary label even if the AUC is not.
        let is_binary =
            |scores: &Value| scores["auc"].is_number() || scores["accuracy"].is_number();
        let ndcg = names(metrics, |_| true).into_iter().find(|name| name.starts_with("ndcg@"));
        // A label with a pairwise or listwise objective has no error to measure.
        let is_ranked =
            |scores: &Value| scores.get("ndcg@10").is_some() && scores["rmse"].is_null();
        let (metric, maximize) = match () {
            () if labels.clone().any(is_ranked) => ("mean.ndcg@10", true),
            () if labels.clone().any(is_binary) => ("mean.auc", true),
            () if labels.count() > 0 => ("mean.rmse", false),
            () if metrics.get("ndcg@10").is_some() => ("ndcg@10", true),
            () if !is_binary(metrics) && metrics["rmse"].is_number() => ("rmse", false),
            () => (ndcg.unwrap_or("auc"), true),
        };
        Self { metric: metric.into(), maximize }
    }

    /// Checks that results with the same names as `metrics` have this metric. The values may be
    /// undefined.
    ///
    /// # Errors
    /// Fails with [`Error::Usage`] if the metric is missing or ambiguous.
    pub fn check(&self, metrics: &Value) -> Result<()> {
        self.value(metrics).map(drop)
    }

    /// Returns the metric's value, or `None` if it is undefined.
    fn value(&self, metrics: &Value) -> Result<Option<f64>> {
        let metric = &self.metric;
        if labels(metrics).any(|scores| scores.get(metric).is_some()) {
            return Err(Error::usage(format!(
                "the model has several labels, so the monitored metric {metric:?} is ambiguous; \
                 use mean.{metric} or LABEL.{metric}, where LABEL is one of: {}",
                names(&metrics["labels"], Value::is_object).join(", ")
            )));
        }
        let found: Vec<&Value> = match (metrics.get(&self.metric), self.metric.rsplit_once('.')) {
            (Some(value), _) => vec![value],
            (None, Some((label, name))) if metrics["labels"].get(label).is_some() => {
                metrics["labels"][label].get(name).into_iter().collect()
            }
            (None, Some(("mean", name))) => {
                labels(metrics).filter_map(|scores| scores.get(name)).collect()
            }
            _ => Vec::new(),
        };
        if found.is_empty() {
            let known = names(metrics, |value| value.is_number() || value.is_null()).join(", ");
            let labels = match names(&metrics["labels"], Value::is_object).join(", ") {
                labels if labels.is_empty() => labels,
                labels => format!("; prefix it with `mean.` or `LABEL.` for one of: {labels}"),
            };
            return Err(Error::usage(format!(
                "the validation result has no metric {metric:?}; set {} to one of: {known}{labels}",
                Setting::Monitor
            )));
        }
        let values: Vec<f64> = found.into_iter().filter_map(Value::as_f64).collect();
        Ok((!values.is_empty()).then(|| values.iter().sum::<f64>() / values.len() as f64))
    }
}

/// Returns the keys of `object` whose values are `wanted`.
fn names(object: &Value, wanted: fn(&Value) -> bool) -> Vec<&str> {
    let entries = object.as_object().into_iter().flatten();
    entries.filter(|(_, value)| wanted(value)).map(|(name, _)| name.as_str()).collect()
}

fn labels(metrics: &Value) -> impl Iterator<Item = &Value> + Clone {
    metrics["labels"].as_object().into_iter().flat_map(|labels| labels.values())
}

/// The best validation score of a job on its current data.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
pub struct BestScore {
    /// The monitored metric.
    #[serde(flatten)]
    pub monitor: Monitor,
    /// The metric's value.
    pub value: f64,
    /// The number of steps that had been trained.
    pub clock: u64,
    /// The number of epochs that had been completed.
    pub epoch: u64,
    /// Whether a checkpoint has this model.
    pub saved: bool,
}

/// The state that the coordinators store for the job. Checkpoints contain it as JSON.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct State {
    /// The number of validations so far.
    pub(crate) validations: u64,
    pub(crate) best: Option<BestScore>,
    /// Consecutive validations without a gain.
    without_improvement: u32,
    last_gain: Option<Gain>,
    /// Consecutive validations without improvement since the last reduction of the learning rate.
    on_plateau: u32,
    /// The multiplier of all learning rates.
    pub(crate) lr_scale: f64,
    /// The latest line of `evaluations.jsonl`.
    pub(crate) last: Value,
    /// The [`Validation::data`] of the latest validation.
    pub(crate) data: String,
    /// The [`Observed::import`] of the latest validation.
    import: Option<u64>,
    /// The [`Rates::id`] that `lr_scale` applies to.
    rates: u64,
}

/// A validation that has renewed the patience. See [`Validation::min_gain`].
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
struct Gain {
    value: f64,
    /// The [`Observed::steps`] at that time.
    steps: u64,
    /// The first of the scores that `value` was compared with.
    first_value: f64,
}

impl Gain {
    /// Returns true if `value`, which is the best score so far, is a further gain.
    fn is_beaten_by(&self, value: f64, min_gain: f64) -> bool {
        // The gain so far has the unit of any metric, and ignores an offset such as the AUC of 0.5.
        // But it overstates the scale of a loss that began far too high.
        let scale = (self.value - self.first_value).abs().min(self.value.abs());
        (value - self.value).abs() >= min_gain * scale
    }
}

/// The learning rates that the training programs have declared.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Rates {
    /// Changes with any declared rate, and when a run restarts the schedules.
    pub(crate) id: u64,
    /// The highest base rate.
    pub(crate) highest: f64,
}

/// The job at the time of a validation.
#[derive(Clone, Debug, Default)]
pub(crate) struct Observed {
    pub(crate) clock: u64,
    /// The steps of all workers together, if [`Validation::patience_steps`] needs them.
    pub(crate) steps: u64,
    pub(crate) epoch: u64,
    /// Changes with every import and deletion.
    pub(crate) import: Option<u64>,
    pub(crate) rates: Rates,
}

impl Default for State {
    fn default() -> Self {
        Self {
            validations: 0,
            best: None,
            without_improvement: 0,
            last_gain: None,
            on_plateau: 0,
            lr_scale: 1.0,
            last: Value::Null,
            data: String::new(),
            import: None,
            rates: 0,
        }
    }
}

/// The consequences of one validation.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Decision {
    pub(crate) metric: String,
    /// `None` if the metric is undefined.
    pub(crate) value: Option<f64>,
    pub(crate) improved: bool,
    pub(crate) stop: bool,
    /// The reason why the earlier best score was forgotten, if it was.
    pub(crate) forgot_best: Option<&'static str>,
    /// True if the learning rate has just become too small for another reduction.
    pub(crate) rate_exhausted: bool,
}

impl Validation {
    /// Returns options that only validate, at the given interval.
    #[must_use]
    pub fn every(every: Every) -> Self {
        Self {
            every,
            monitor: None,
            min_delta: 0.0,
            patience: None,
            patience_steps: 0,
            min_gain: 0.0,
            plateau: None,
            keep_best: false,
            paths: None,
            assists: false,
            data: String::new(),
        }
    }

    /// Checks that all options are within their ranges.
    ///
    /// # Errors
    /// Fails with [`Error::Usage`], which names the option.
    pub fn check(&self) -> Result<()> {
        let Plateau { factor, floor, .. } = self.plateau.unwrap_or_default();
        let problem = match () {
            () if !(self.min_delta >= 0.0 && self.min_delta.is_finite()) => {
                format!("the minimum delta is {}, but must be 0 or more", self.min_delta)
            }
            () if self.patience == Some(0) => "the patience must be at least 1".into(),
            () if !(0.0..=1.0).contains(&self.min_gain) => {
                format!("the minimum gain is {}, but must be between 0 and 1", self.min_gain)
            }
            () if self.patience.is_none() && (self.patience_steps > 0 || self.min_gain > 0.0) => {
                let [steps, gain] = ["patience_steps", "min_gain"].map(Setting::Named);
                format!("{steps} and {gain} require {}", Setting::Patience)
            }
            () if !(factor > 0.0 && factor < 1.0) => {
                format!("the plateau factor is {factor}, but must be above 0 and below 1")
            }
            () if !(0.0..=1.0).contains(&floor) => {
                format!("the plateau floor is {floor}, but must be between 0 and 1")
            }
            () => return Ok(()),
        };
        Err(Error::usage(problem))
    }

    pub(crate) fn keeps_best(&self) -> bool {
        self.keep_best || self.patience.is_some()
    }
}

impl State {
    /// Drops the learning rate reductions, unless `options` ask for them and they were made for
    /// these rates.
    pub(crate) fn adopt_rates(&mut self, options: Option<&Validation>, rates: Rates) {
        if options.is_none_or(|options| options.plateau.is_none()) || self.rates != rates.id {
            (self.lr_scale, self.on_plateau, self.rates) = (1.0, 0, rates.id);
        }
    }

    /// Returns true if rows have changed since the best model was chosen. `import` is as in
    /// [`Observed`].
    pub(crate) fn is_best_outdated(&self, import: Option<u64>) -> bool {
        self.best.as_ref().is_some_and(|best| best.saved) && self.import != import
    }

    /// Records the metrics of the model.
    pub(crate) fn observe(
        &mut self,
        options: &Validation,
        metrics: &Value,
        Observed { clock, steps, epoch, import, rates }: Observed,
    ) -> Result<Decision> {
        let monitor = options.monitor.clone().unwrap_or_else(|| Monitor::default_for(metrics));
        let decides =
            options.keeps_best() || options.plateau.is_some() || options.monitor.is_some();
        let value =
            monitor.value(metrics).or_else(|error| if decides { Err(error) } else { Ok(None) })?;
        self.adopt_rates(Some(options), rates);
        let forgot_best = self.best.as_ref().and_then(|best| match () {
            () if best.monitor != monitor => Some("the monitored metric has changed"),
            // Without an ID, the data is unknown, and the best model is not given up for that.
            () if !self.data.is_empty()
                && unversioned(&self.data) != unversioned(&options.data) =>
            {
                Some("the validation data has changed")
            }
            () if self.import != import => Some("rows have been imported or deleted since"),
            () => None,
        });
        self.best.take_if(|_| forgot_best.is_some());
        (self.data, self.import) = (options.data.clone(), import);
        let mut decision = Decision {
            metric: monitor.metric.clone(),
            value,
            improved: false,
            stop: false,
            forgot_best,
            rate_exhausted: false,
        };
        self.validations += 1;
        let Some(value) = value else { return Ok(decision) };
        // An earlier run may not have saved its best model.
        let saved = options.keeps_best();
        let best = self.best.as_ref().filter(|best| best.saved >= saved);
        decision.improved = best.is_none_or(|best| match monitor.maximize {
            true => value > best.value + options.min_delta,
            false => value < best.value - options.min_delta,
        });
        match self.last_gain.filter(|_| best.is_some()) {
            Some(last) if !(decision.improved && last.is_beaten_by(value, options.min_gain)) => {
                self.without_improvement += 1;
                decision.stop = steps.saturating_sub(last.steps) >= options.patience_steps
                    && options.patience.is_some_and(|limit| self.without_improvement >= limit);
            }
            last => {
                let first_value = last.map_or(value, |last| last.first_value);
                self.last_gain = Some(Gain { value, steps, first_value });
                self.without_improvement = 0;
            }
        }
        if decision.improved {
            self.best = Some(BestScore { monitor, value, clock, epoch, saved });
            self.on_plateau = 0;
            return Ok(decision);
        }
        self.on_plateau += 1;
        if let Some(plateau) = options.plateau.filter(|plateau| self.on_plateau > plateau.patience)
        {
            // A scale that rounds to 0 as an `f32` would train nothing.
            let floor = plateau.floor.max(f32::MIN_POSITIVE.into());
            let is_tiny =
                |scale: f64| rates.highest * scale * (1.0 - plateau.factor) <= REDUCTION_MIN;
            if !is_tiny(self.lr_scale) {
                self.lr_scale = (self.lr_scale * plateau.factor).max(floor).min(self.lr_scale);
                decision.rate_exhausted = is_tiny(self.lr_scale);
            }
            self.on_plateau = 0;
        }
        Ok(decision)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn options() -> Validation {
        Validation::every(Every::Epochs(1))
    }

    fn observed() -> Observed {
        Observed { rates: Rates { id: 1, highest: 0.2 }, ..Observed::default() }
    }

    /// Returns the decision and the learning rate scale after each AUC. They are 10 steps apart.
    fn run(options: &Validation, scores: &[f64]) -> Vec<(Decision, f64)> {
        let mut state = State::default();
        let observe = |auc: &f64| {
            let metrics = json!({"auc": auc, "accuracy": 0.5, "rmse": 0.5});
            let observed = Observed { steps: 1000 + 10 * state.validations, ..observed() };
            let decision = state.observe(options, &metrics, observed).unwrap();
            state = serde_json::from_str(&serde_json::to_string(&state).unwrap()).unwrap();
            (decision, state.lr_scale)
        };
        scores.iter().map(observe).collect()
    }

    #[test]
    fn undefined_metric_uses_no_patience() {
        let options = Validation { patience: Some(2), ..options() };
        let decisions = run(&options, &[f64::NAN, 0.7, 0.6, f64::NAN, f64::NAN, 0.7]);
        let stops: Vec<bool> = decisions.iter().map(|(decision, _)| decision.stop).collect();
        assert_eq!(stops, [false, false, false, false, false, true]);
    }

    fn first_stop(options: &Validation, scores: &[f64]) -> Option<usize> {
        run(options, scores).iter().position(|(decision, _)| decision.stop)
    }

    #[test]
    fn stop_needs_both_the_validations_and_the_steps() {
        let scores = [0.7, 0.6, 0.6, 0.8, 0.6, 0.6, 0.6, 0.6, 0.6];
        let stop = |patience, patience_steps| {
            let options = Validation { patience: Some(patience), patience_steps, ..options() };
            first_stop(&options, &scores)
        };
        assert_eq!([stop(2, 0), stop(2, 40), stop(5, 40)], [Some(2), Some(7), Some(8)]);
    }

    #[test]
    fn small_improvements_are_kept_and_add_up_to_a_gain() {
        let options = Validation { patience: Some(2), min_gain: 0.1, ..options() };
        let scores = [0.7, 0.8, 0.806, 0.812, 0.813, 0.814];
        assert_eq!(first_stop(&options, &scores), Some(5));
        assert!(run(&options, &scores).iter().all(|(decision, _)| decision.improved));
    }

    #[test]
    fn loss_that_began_far_too_high_still_gains() {
        let monitor = "auc:min".parse().ok();
        let options = Validation { patience: Some(1), min_gain: 0.1, monitor, ..options() };
        assert_eq!(first_stop(&options, &[1000.0, 2.0, 1.0, 0.99]), Some(3));
    }

    #[test]
    fn plateau_lowers_the_rate_down_to_its_floor() {
        let plateau = Some(Plateau { factor: 0.5, patience: 1, floor: 0.2 });
        let options = Validation { plateau, min_delta: 0.01, ..options() };
        let scores = [0.5, 0.505, 0.4, 0.6, 0.6, 0.6, 0.6, 0.6, 0.6, 0.6];
        let scales: Vec<f64> = run(&options, &scores).iter().map(|(_, scale)| *scale).collect();
        assert_eq!(scales, [1.0, 1.0, 0.5, 0.5, 0.5, 0.25, 0.25, 0.2, 0.2, 0.2]);
    }

    #[test]
    fn plateau_stops_at_a_tiny_rate_and_says_so_once() {
        let plateau = Some(Plateau { patience: 0, ..Plateau::default() });
        let results = run(&Validation { plateau, ..options() }, &[0.5; 20]);
        assert!((results[19].1 / 1e-8 - 1.0).abs() < 1e-9, "{results:?}");
        assert_eq!(results.iter().filter(|(decision, _)| decision.rate_exhausted).count(), 1);
    }

    #[test]
    fn reductions_apply_only_to_the_same_rates_with_a_plateau() {
        let reducing = Validation { plateau: Some(Plateau::default()), ..options() };
        let scale = |options: Option<&Validation>, id| {
            let mut state = State { lr_scale: 0.5, rates: 1, ..State::default() };
            state.adopt_rates(options, Rates { id, highest: 0.2 });
            state.lr_scale
        };
        assert_eq!([scale(Some(&reducing), 1), scale(Some(&reducing), 2)], [0.5, 1.0]);
        assert_eq!([scale(Some(&options()), 1), scale(None, 1)], [1.0, 1.0]);
    }

    #[test]
    fn monitor_selects_a_label_or_the_mean() {
        let labels = json!({"a": {"auc": 0.5}, "b": {"auc": 1.0}, "c": {"auc": null, "rmse": 2.0}});
        let metrics = json!({"auc": 0.5, "gain": 3, "labels": labels});
        let value = |text: &str| text.parse::<Monitor>().unwrap().value(&metrics);
        assert_eq!(Monitor::default_for(&metrics).value(&metrics).unwrap(), Some(0.75));
        assert_eq!(value("b.auc").unwrap(), Some(1.0));
        assert_eq!(value("c.auc").unwrap(), None);
        assert_eq!(value("gain:max").unwrap(), Some(3.0));
        assert!(value("d.auc").is_err() && "gain".parse::<Monitor>().is_err());
        assert!(value("auc").is_err(), "it names none of the labels");
        assert!(!"c.rmse".parse::<Monitor>().unwrap().maximize);
    }

    #[test]
    fn any_label_with_a_ranking_objective_selects_the_mean_ndcg() {
        let click = json!({"auc": 0.9, "rmse": 0.3, "ndcg@10": 0.5});
        let stars = json!({"auc": null, "rmse": null, "ndcg@10": 1.0});
        let metrics = json!({"labels": {"click": click, "stars": stars}});
        assert_eq!(Monitor::default_for(&metrics).value(&metrics).unwrap(), Some(0.75));
        assert_eq!(Monitor::default_for(&stars).metric, "ndcg@10");
    }

    #[test]
    fn other_metric_other_data_or_import_forgets_the_best_score() {
        let mut state = State::default();
        let metrics = json!({"auc": 0.5, "logloss": 0.6});
        assert!(state.observe(&options(), &metrics, observed()).unwrap().improved);
        let options = Validation { monitor: "logloss".parse().ok(), ..options() };
        assert!(state.observe(&options, &metrics, observed()).unwrap().improved);
        assert!(!state.observe(&options, &metrics, observed()).unwrap().improved);
        let options = Validation { data: "first".into(), ..options };
        assert!(!state.observe(&options, &metrics, observed()).unwrap().improved);
        let options = Validation { data: "other".into(), ..options };
        assert!(state.observe(&options, &metrics, observed()).unwrap().improved);
        let imported = Observed { import: Some(1), ..observed() };
        assert!(state.observe(&options, &metrics, imported.clone()).unwrap().improved);
        assert!(!state.observe(&options, &metrics, imported).unwrap().improved);
        state.observe(&options, &json!({"logloss": null}), observed()).unwrap();
        assert_eq!(state.best, None, "an undefined score also forgets the best model");
    }
}
