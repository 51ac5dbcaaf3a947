//! Splits a list into a history and the key that follows it.

use super::{Feature, Keep, Spec};
use crate::{Error, Keys, Result};

/// The indices of the feature that has [`last_of`](super::KeySpec::last_of), and of that list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) feature: usize,
    pub(crate) list: usize,
}

impl Target {
    pub(super) fn find(spec: &Spec, features: &[Feature]) -> Result<Option<Self>> {
        let mut lists = Vec::new();
        for key in &spec.keys {
            lists.extend(key.columns.expand()?.iter().map(|_| key.last_of.as_ref()));
        }
        let mut targets = lists.iter().enumerate().filter_map(|(at, &list)| Some((at, list?)));
        let Some((feature, name)) = targets.next() else { return Ok(None) };
        let own = &features[feature];
        let invalid = |problem| Error::schema(format!("feature {:?}: {problem}", own.name));
        if targets.next().is_some() {
            return Err(invalid("only one feature may have `last_of`; remove the others"));
        }
        let fits = |list: &Feature| {
            let has_end = list.max_len.is_none() || list.keep == Keep::Last;
            has_end
                && list.along.is_none()
                && list.shares_keys_with(own)
                && list.columns() != own.columns()
        };
        let list = features.iter().position(|list| list.name == *name && fits(list));
        let problem = "`last_of` must name a [[key]] of another column with the same table and \
                       hashing, and with `keep = \"last\"` if it has a `max_len`";
        Ok(Some(Self { feature, list: list.ok_or_else(|| invalid(problem))? }))
    }

    /// Appends the last key of each of `lists` to the target, and the others to the history.
    pub(crate) fn split(self, lists: &Keys, features: &mut [Keys]) {
        for bounds in lists.offsets.windows(2) {
            let start = bounds[0] as usize;
            let end = bounds[1] as usize;
            let last = start.max(end.saturating_sub(1));
            let history = &mut features[self.list];
            if !lists.weights.is_empty() {
                history.weights.resize(history.keys.len(), 1.0);
                history.weights.extend(&lists.weights[start..last]);
            }
            history.keys.extend(&lists.keys[start..last]);
            history.pad_weights();
            history.end_row();
            features[self.feature].keys.extend(&lists.keys[last..end]);
            features[self.feature].end_row();
        }
    }
}
