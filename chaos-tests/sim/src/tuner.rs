//! A client that changes the optimizer of its table and imports rows between its pushes. It repeats
//! each operation on a local copy, which its pulls must equal (docs/internals/protocol.md 2).

use std::collections::BTreeMap;
use std::rc::Rc;

use downpour_client::{
    Assignment, Content, Error, Job, PushBatch, RowGradients, Session, SessionOptions, TableRows,
};
use downpour_core::id::VariableId;
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::{Adagrad, OptimizerSpec, Rule, Sgd};
use downpour_core::model::spec::{Shape, TableSpec, VariableSpec};
use tokio::time::sleep;

use crate::clients::{EVICTED, RETRY_DELAY, random_storage};
use crate::cluster;
use crate::rng::Rng;
use crate::shared::{Phase, Shared, increment};

const INVARIANT: &str = "optimizer changes and imports apply in order";
const TABLE_NAME: &str = "sim/tuned";
const KEYS: [u64; 8] = [0, 1, 2, 3, 4, 5, 6, 7];

struct Tuner {
    session: Session,
    variable: VariableId,
    optimizer: OptimizerSpec,
    /// The weight and Adagrad accumulator of each row whose value is known.
    expected: BTreeMap<u64, (f32, f32)>,
}

/// Runs the client.
pub(crate) async fn run(shared: Rc<Shared>) -> turmoil::Result {
    let mut tuner = loop {
        match Tuner::join(&shared).await {
            Ok(tuner) => break tuner,
            Err(_) => sleep(RETRY_DELAY).await,
        }
    };
    increment(&shared.joined);
    shared.wait_for(Phase::Faults).await;
    let mut rng = Rng::new(shared.seed, 300);
    while shared.phase.get() == Phase::Faults {
        let outcome = match rng.below(8) {
            0 | 1 => tuner.change_optimizer(&mut rng).await,
            2 | 3 => tuner.import(&mut rng).await,
            4 => tuner.check(&shared).await,
            _ => tuner.push(rng.choose(&[1.0, 0.5])).await,
        };
        if outcome.is_err() {
            // The operation may or may not have been applied. Imports make the rows known again.
            tuner.expected.clear();
        }
        sleep(rng.millis(20, 300)).await;
    }
    increment(&shared.quiet);
    shared.wait_for(Phase::Verification).await;
    Ok(tuner.check(&shared).await?)
}

impl Tuner {
    async fn join(shared: &Shared) -> Result<Self, Error> {
        let job = Job::Create(cluster::job(shared));
        let options = SessionOptions::worker("tuner");
        let session = Session::open(&cluster::coordinators(), &job, options).await?;
        let optimizer = OptimizerSpec::Sgd(Sgd { learning_rate: 1.0 });
        let shape = Shape::Table(TableSpec::new(1, Init::Zeros, TABLE_NAME));
        let table = VariableSpec { name: TABLE_NAME.into(), optimizer, shape };
        let variable = session.define(&[table]).await?[0].variable.id;
        let expected = KEYS.into_iter().map(|key| (key, (0.0, 0.0))).collect();
        Ok(Self { session, variable, optimizer, expected })
    }

    async fn change_optimizer(&mut self, rng: &mut Rng) -> Result<(), Error> {
        let was_adagrad = matches!(self.optimizer.rule, Rule::Adagrad(_));
        let learning_rate = rng.choose(&[0.25, 0.5, 1.0]);
        let switch = rng.below(3) == 0;
        let mut optimizer: OptimizerSpec = if was_adagrad == switch {
            Sgd { learning_rate }.into()
        } else {
            Adagrad { learning_rate, epsilon: 0.0, initial_accumulator: 1.0 }.into()
        };
        optimizer.frozen = rng.below(5) == 0;
        // The trainer's table changes its storage now and then.
        let storage = (rng.below(8) == 0).then(|| random_storage(rng));
        loop {
            let change = self.session.change_optimizers(|variable, now| {
                if variable.id == self.variable {
                    variable.set_optimizer(optimizer, now);
                } else if let Some(storage) = storage.filter(|_| variable.spec.name == EVICTED) {
                    variable.set_storage(storage);
                }
                Ok::<_, Error>(())
            });
            // Repeating a change that was already committed has no effect.
            match (change.await, self.session.ended()) {
                (Ok(_), _) => break,
                (Err(error), Some(_)) => return Err(error),
                (Err(_), None) => sleep(RETRY_DELAY).await,
            }
        }
        self.optimizer = optimizer;
        if switch {
            self.expected.values_mut().for_each(|(_, accumulator)| *accumulator = 1.0);
        }
        Ok(())
    }

    async fn import(&mut self, rng: &mut Rng) -> Result<(), Error> {
        let mut keys = KEYS;
        rng.shuffle(&mut keys);
        let keys = &keys[..3];
        let values = [(); 3].map(|()| rng.below(100) as f32);
        let content = Content::Weights;
        let assignment =
            Assignment { variable: self.variable, keys, values: &values, content, imported: false };
        self.session.assign(assignment).await?;
        self.expected.extend(keys.iter().zip(values).map(|(&key, value)| (key, (value, 1.0))));
        Ok(())
    }

    /// Pushes a gradient of 1 for every row, with the learning rate multiplied by `scale`.
    async fn push(&mut self, scale: f32) -> Result<(), Error> {
        let variable = self.variable;
        let gradients = (&[1.0; KEYS.len()]).into();
        let rows = vec![RowGradients { variable, keys: &KEYS, gradients }];
        let batch =
            PushBatch { rows, lr_scales: [(variable, scale)].into(), ..PushBatch::default() };
        self.session.push(&batch).await?.await?;
        for (weight, accumulator) in self.expected.values_mut() {
            match self.optimizer.rule {
                _ if self.optimizer.frozen => {}
                Rule::Adagrad(adagrad) => {
                    *accumulator += 1.0;
                    *weight -= scale * adagrad.learning_rate / accumulator.sqrt();
                }
                _ => *weight -= scale * self.optimizer.learning_rate(0),
            }
        }
        Ok(())
    }

    async fn check(&self, shared: &Shared) -> Result<(), Error> {
        let mut values = [0.0; KEYS.len()];
        let rows = TableRows { variable: self.variable, keys: &KEYS, values: &mut values };
        self.session.pull(&mut [rows], None).await?;
        // A rollback undoes operations. Such a run only checks that the replicas are identical.
        for (&key, &(weight, _)) in self.expected.iter().filter(|_| !shared.settings.rolls_back) {
            let pulled = values[key as usize];
            if pulled != weight {
                shared.report_violation(INVARIANT, format!("row {key} is {pulled}, not {weight}"));
            }
        }
        Ok(())
    }
}
