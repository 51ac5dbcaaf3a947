//! A linearizability checker for one compare-and-swap register: the search of Wing and Gong, with
//! Lowe's memoization.

use std::collections::HashSet;

/// The effect of an operation on the register, according to its response. Written values are
/// unique, and the initial value is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Read(u64),
    Write(u64),
    Swap {
        expected: u64,
        new: u64,
    },
    /// A compare-and-swap that failed because it found another value.
    NoSwap {
        expected: u64,
        found: u64,
    },
}

/// An operation with its invocation and response times, in any unit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Operation {
    pub invoked: u64,
    /// The response time, or `None` if the outcome is unknown. In that case the operation took
    /// effect at any time after its invocation, or never.
    pub answered: Option<u64>,
    pub effect: Effect,
}

impl Effect {
    /// Returns the register's next value, or `None` if this effect is impossible when the register
    /// contains `value`.
    fn apply(self, value: u64) -> Option<u64> {
        match self {
            Effect::Read(read) => (read == value).then_some(value),
            Effect::Write(new) => Some(new),
            Effect::Swap { expected, new } => (expected == value).then_some(new),
            Effect::NoSwap { expected, found } => {
                (found == value && expected != value).then_some(value)
            }
        }
    }

    fn written(self) -> Option<u64> {
        match self {
            Effect::Write(new) | Effect::Swap { new, .. } => Some(new),
            Effect::Read(_) | Effect::NoSwap { .. } => None,
        }
    }

    fn observed(self) -> Option<u64> {
        match self {
            Effect::Read(value) | Effect::NoSwap { found: value, .. } => Some(value),
            Effect::Swap { expected, .. } => Some(expected),
            Effect::Write(_) => None,
        }
    }
}

/// Returns true if all responses are consistent with some order in which each operation takes
/// effect at one instant between its invocation and its response.
pub(crate) fn linearizable(history: &[Operation]) -> bool {
    let observed: HashSet<u64> = history.iter().filter_map(|one| one.effect.observed()).collect();
    // A write with an unknown outcome whose value was never observed can be treated as not having
    // happened.
    let seen = |one: &&Operation| {
        one.answered.is_some()
            || one.effect.written().is_some_and(|value| observed.contains(&value))
    };
    let mut history: Vec<Operation> = history.iter().filter(seen).copied().collect();
    history.sort_by_key(|one| one.invoked);
    let mut tried = HashSet::new();
    let mut stack = vec![(Done(vec![0; history.len().div_ceil(64)]), 0)];
    while let Some((done, value)) = stack.pop() {
        let open = || history.iter().enumerate().filter(|(at, _)| !done.has(*at));
        let Some(deadline) = open().filter_map(|(_, one)| one.answered).min() else { return true };
        for (at, one) in open().take_while(|(_, one)| one.invoked <= deadline) {
            let Some(next) = one.effect.apply(value) else { continue };
            let state = (done.with(at), next);
            if tried.insert(state.clone()) {
                stack.push(state);
            }
        }
    }
    false
}

/// A bit set of the operations that have been linearized.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Done(Vec<u64>);

impl Done {
    fn has(&self, at: usize) -> bool {
        self.0[at / 64] >> (at % 64) & 1 == 1
    }

    fn with(&self, at: usize) -> Done {
        let mut bits = self.0.clone();
        bits[at / 64] |= 1 << (at % 64);
        Done(bits)
    }
}
