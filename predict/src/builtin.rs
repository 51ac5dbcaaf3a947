//! Builds the ONNX graphs of the built-in models.

use std::collections::BTreeMap;

use crate::{Graph, Result};

/// Returns the graph of the model in `description`, or `None` if it is not built in. `weights`
/// holds the name and shape of each dense variable.
///
/// # Errors
/// Fails if the description is invalid.
pub fn graph(
    _description: &serde_json::Value,
    _weights: &BTreeMap<String, Vec<u64>>,
) -> Result<Option<Graph>> {
    Ok(None)
}
