//! The `[[passthrough]]` sections: columns that the program transforms by itself.

use super::spec::{Budget, Content, PassthroughSpec};
use super::{Schema, Spec, unique};
use crate::{Error, Result};

/// A column of text or bytes that is neither hashed nor converted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Passthrough {
    pub column: String,
    pub content: Content,
}

pub(super) fn expand(spec: &Spec, budget: &mut Budget) -> Result<Vec<Passthrough>> {
    let mut all = Vec::new();
    for section in &spec.passthrough {
        let columns = section.columns.expand_within(budget)?;
        if columns.is_empty() || columns.iter().any(String::is_empty) {
            return Err(Error::schema("a [[passthrough]] names no column"));
        }
        let content = section.content;
        all.extend(columns.into_iter().map(|column| Passthrough { column, content }));
    }
    unique("[[passthrough]] column", all.iter().map(|passthrough| &passthrough.column))?;
    Ok(all)
}

impl Spec {
    /// Makes `column` a passthrough column of bytes, unless it is one of any type.
    pub fn pass_through(&mut self, column: &str) -> Result<()> {
        if expand(self, &mut Budget::default())?.iter().all(|own| own.column != column) {
            self.passthrough
                .push(PassthroughSpec { columns: column.into(), content: Content::Bytes });
        }
        Ok(())
    }
}

impl Schema {
    /// Returns the columns that reach the program unchanged.
    #[must_use]
    pub fn passthrough(&self) -> &[Passthrough] {
        &self.passthrough
    }
}
