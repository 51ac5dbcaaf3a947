//! Connects the checks of the data and of the loss to a loop.

use downpour_data::{DataCheck, LabelUse, LargeValues};

use super::loss_check::LossCheck;
use crate::metrics::TrainedData;
use crate::tasks::Tasks;
use crate::train::loops::batch_size::epoch_samples;
use crate::train::{Steps, TrainBuilder};
use crate::{Error, Result};

impl TrainBuilder {
    /// Sets how the loss uses the labels, which decides how strictly they are checked. Default:
    /// that of [`CheckOptions::TRAINING`](crate::CheckOptions::TRAINING).
    ///
    /// A loop [checks](crate::Source::check) its data before the first step, and keeps counting
    /// what a sample cannot decide. It fails once it has seen all rows of data from which nothing
    /// can be learned. Other problems, and a loss far above that of a constant prediction, are
    /// logged once and added to [`Job::warnings`](crate::Job::warnings).
    pub fn label_use(mut self, labels: LabelUse) -> Self {
        self.checks.labels = labels;
        self
    }

    /// Tells the check for memorized IDs which data the loop trains.
    pub(crate) fn watch_memorizing(&self, data: &DataCheck, tasks: &Tasks) -> Result<()> {
        let plan = tasks.plan();
        // Without a shuffle, the first samples of an epoch may just be easier than the last.
        let applies = plan.shuffled && !plan.is_stream() && !data.schema().labels().is_empty();
        let trained = epoch_samples(data)?.filter(|_| applies).map(|samples| {
            let features = data.schema().features().iter().map(|feature| feature.name.clone());
            TrainedData { id: plan.data.clone(), samples, features: features.collect() }
        });
        self.job.loops().memorizing().lock().start_loop(trained, plan.seed);
        Ok(())
    }
}

impl Steps {
    /// Declares that each step reports the loss that the schema defines, so that it is compared
    /// with that of a constant prediction. [`LabelUse::SchemaLoss`] implies this, and also makes
    /// the checks of the labels stricter.
    pub fn expect_schema_loss(&self) {
        self.context.losses.lock().expect_schema_loss();
    }

    /// Logs the warning that `judge` returns, unless the job has had one with the same cause.
    pub(crate) fn warn_of_loss(
        &self,
        losses: &LossCheck,
        judge: impl FnOnce(Option<&LargeValues>) -> Option<String>,
    ) -> Option<String> {
        let large = losses.large_values(self.data.as_ref()?);
        let message = judge(large.as_ref())?;
        let subject = format!("loss {:?}", large.map(|large| large.column));
        self.job.warning_log().warn(&subject, &message);
        Some(message)
    }

    fn warn_of_memorizing(&self) {
        let Some(message) = self.job.loops().memorizing().lock().take_warning() else { return };
        // A retriever is meant to store the few items of each user.
        if self.job.model_record().signature().is_ok_and(|signature| signature.sides.is_empty()) {
            self.job.warning_log().warn("memorizing", &message);
        }
    }

    pub(crate) fn check_training_loss(&self, has_ended: bool) {
        self.warn_of_memorizing();
        let mut losses = self.context.losses.lock();
        if self.context.trains && (losses.is_due() || has_ended) {
            let is_finished = has_ended && !self.job.stopping();
            self.warn_of_loss(&losses, |large| {
                let too_high = losses.training(large, has_ended);
                too_high.or_else(|| losses.unlearned(large).filter(|_| is_finished))
            });
        }
    }

    /// Decides what is still open after the job's last task. No worker may have seen all rows, so
    /// the one that finished the job reads the others. So does a run that had nothing left to do,
    /// which must not succeed where the previous one failed.
    pub(crate) fn check_unseen_data(&self) -> Result<()> {
        let (Some(data), false) = (&self.data, self.start_position.is_stream) else {
            return Ok(());
        };
        if let Some(message) = data.describe_malformed() {
            self.job.warning_log().warn(&message, &message);
        }
        if data.options().trains && !self.job.stopping() {
            // The sample may have had only the zeros and ones of a rare count.
            self.job.model_record().store_objectives(data)?;
        }
        if self.job.stopping() || !(self.finished_by_us || self.start_position.done) {
            return Ok(());
        }
        match data.read_rest(|_| if self.job.stopping() { Err(Error::Stopped) } else { Ok(()) }) {
            Err(Error::Stopped) => Ok(()),
            read => read.and_then(|()| self.job.report_check(data)),
        }
    }
}
