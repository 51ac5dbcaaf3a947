//! What a job's claims say about its model.

use downpour_core::protocol::claims::{Claims, Work};
use downpour_core::setting::Setting;
use serde::{Deserialize, Serialize};

use crate::{Error, Result};

/// The definition of the claim for [`Work::WarmStart`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmStartDefinition {
    /// The job, checkpoint or export, as the user named it.
    pub source: String,
    /// The patterns that select the variables.
    pub variables: Vec<String>,
    /// Whether variables of another size are partly copied.
    pub overlap: bool,
    /// If several workers copy, the version of the source that all of them must read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned: Option<PinnedSource>,
}

/// One version of a checkpoint or an export.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinnedSource {
    /// The location of the export or of the checkpoint itself.
    pub location: String,
    /// The name of the checkpoint.
    pub checkpoint: String,
    /// The number of parts in which it is read.
    pub parts: u32,
}

/// Returns the job's warm start, if it has one, and whether it is finished.
///
/// # Errors
/// Fails if this version cannot read the definition.
pub fn warm_start(claims: &Claims) -> Result<Option<(WarmStartDefinition, bool)>> {
    let Some(claim) = claims.get(&Work::WarmStart) else { return Ok(None) };
    let definition = serde_json::from_str(&claim.definition).map_err(|error| {
        let problem = format!("{error}; use the version of Downpour that wrote it");
        Error::invalid("the job's warm start", problem)
    })?;
    Ok(Some((definition, claim.is_finished())))
}

/// Checks that the job or checkpoint with these claims holds a whole model. `model` names it.
///
/// # Errors
/// Fails if a warm start or an import has written only some of its rows.
pub fn require_finished(model: &str, claims: &Claims) -> Result<()> {
    if let Some((definition, false)) = warm_start(claims)? {
        let problem = format!(
            "the job has not finished its warm start; train it with {} to finish it",
            Setting::WarmStartFrom(&definition.source)
        );
        return Err(Error::invalid(model, problem));
    }
    let Some(table) = claims.unfinished_imports().next() else { return Ok(()) };
    let problem = format!(
        "an import into table {table:?} is unfinished, so the table has only some of its rows; let \
         the import finish or repeat it, or use an earlier checkpoint"
    );
    Err(Error::invalid(model, problem))
}
