//! Tells a node that returns after the end of its run how the run has ended.
//!
//! Each node has a file from its arrival until it knows the outcome. A node that finds its own file
//! next to an outcome has therefore missed the end. The last node to leave removes the record.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use crate::Secret;
use crate::rendezvous::{Outcome, Size};

const OUTCOME: &str = "outcome.json";
const NODE_PREFIX: &str = "node-";

/// One node's view of the record of a run, in a folder that the nodes may share.
#[derive(Debug)]
pub struct RunRecord {
    dir: PathBuf,
    own_file: PathBuf,
}

impl RunRecord {
    /// Returns the record in `XDG_STATE_HOME`, or else in `~/.local/state`. A single node needs
    /// none.
    #[must_use]
    pub fn locate(secret: &Secret, name: &str, size: Size, rank: u16) -> Option<Self> {
        let chosen = std::env::var_os("XDG_STATE_HOME").filter(|path| !path.is_empty());
        let state = chosen
            .map(PathBuf::from)
            .or_else(|| Some(std::env::home_dir()?.join(".local/state")))?;
        // No argument contains a NUL, so this is not the key of any run's certificates.
        let key = secret.key_of(&format!("\0{name} {} {}", size.nodes, size.workers));
        let id = u64::from_le_bytes(*key.as_ref().first_chunk()?);
        (size.nodes > 1).then(|| Self::new(state.join(format!("downpour/runs/{id:016x}")), rank))
    }

    fn new(dir: PathBuf, rank: u16) -> Self {
        Self { own_file: dir.join(format!("{NODE_PREFIX}{rank}")), dir }
    }

    /// Records that this node takes part in a run, which voids the outcome of an earlier attempt.
    ///
    /// # Errors
    /// Fails if the folder cannot be written.
    pub fn join(&self) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        match fs::remove_file(self.dir.join(OUTCOME)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => fs::write(&self.own_file, ""),
        }
    }

    /// Returns the outcome of a run that this rank has left before its end.
    #[must_use]
    pub fn missed_outcome(&self) -> Option<Outcome> {
        let content = fs::read(self.dir.join(OUTCOME)).ok().filter(|_| self.own_file.exists())?;
        serde_json::from_slice(&content).ok()
    }

    /// Records that this node knows the `outcome`, and keeps that for the nodes that do not.
    ///
    /// # Errors
    /// Fails if the folder cannot be written.
    pub fn leave(&self, outcome: &Outcome) -> io::Result<()> {
        if !self.own_file.exists() {
            return Ok(());
        }
        let staged = tempfile::NamedTempFile::new_in(&self.dir)?;
        fs::write(staged.path(), serde_json::to_vec(outcome)?)?;
        staged.persist(self.dir.join(OUTCOME))?;
        fs::remove_file(&self.own_file)?;
        // Other nodes may be removing the folder too.
        let mut entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        if !entries.any(|entry| entry.file_name().to_string_lossy().starts_with(NODE_PREFIX)) {
            _ = fs::remove_file(self.dir.join(OUTCOME));
            _ = fs::remove_dir(&self.dir);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcome_is_only_for_a_node_that_missed_it() {
        let state = tempfile::tempdir().unwrap();
        let [present, killed] = [0, 1].map(|rank| RunRecord::new(state.path().join("run"), rank));
        let outcome = Outcome::failed("cause".into());
        for _ in 0..2 {
            present.join().unwrap();
            assert_eq!(killed.missed_outcome(), None, "a new attempt has no outcome");
            killed.join().unwrap();
            present.leave(&outcome).unwrap();
            assert_eq!(present.missed_outcome(), None);
            assert_eq!(killed.missed_outcome().as_ref(), Some(&outcome));
        }
        killed.leave(&outcome).unwrap();
        assert!(!state.path().join("run").exists());
    }
}
