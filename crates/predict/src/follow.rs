//! Turns the checkpoints of a running job into new versions of a model.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use downpour_checkpoint::Error as CheckpointError;
use downpour_checkpoint::chain::Change;
use downpour_checkpoint::channel::{Choice, LIVE};
use downpour_checkpoint::history::History;
use downpour_checkpoint::layout::Scope;
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::read::ShardReader;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::{Access, Location, Store};
use downpour_core::id::{Lsn, ShardId};
use downpour_core::model::item_set;
use downpour_core::model::spec::{Shape, Variable};
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use downpour_model::claims::require_finished;
use downpour_model::properties::GRAPH;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::export::{self, Options};
use crate::ids::IdNetwork;
use crate::onnx::proto::TensorProto;
use crate::runtime::Network;
use crate::table::{Table, Update};
use crate::{Error, Placement, Predictor, Result, RowSource, blocking};

/// The number of files from which a server of a group reads only the dense weights at once.
const CONCURRENT_DENSE_READS: usize = 16;

/// Returns the source of the rows of a version that other servers hold.
pub type Connect = Arc<dyn Fn(&Predictor) -> Arc<dyn RowSource> + Send + Sync>;

/// Keeps the servers of a group on the same checkpoints, which they would otherwise skip at random.
///
/// It only chooses among the checkpoints that the channel allows, and a pin overrides it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pace {
    /// The last [versions](Predictor::qualified_version) that the peers have loaded. The follower
    /// prefers the newest of them to a checkpoint that no peer has.
    pub preferred: Vec<String>,
    /// Whether the follower stays at its version unless a preferred one is newer.
    pub waits: bool,
}

/// Follows a [channel](downpour_checkpoint::channel) of one job: its pinned checkpoint, or else the
/// last save or restore of its life that no quality limit withholds.
///
/// While no channel is set, it follows nothing, and only an export is served.
///
/// The changes since the current version are applied on top of it, and all other rows are shared.
/// A checkpoint whose changes are unknown is exported to a temporary directory, and so is a full
/// one once half of the rows have changed. Either way, a version is returned only once it is
/// complete, and earlier versions stay usable.
pub struct Follower {
    uri: String,
    job: String,
    channel: String,
    /// The channel's value at the last poll, if it is set.
    choice: Option<Choice>,
    /// Whether the channel has asked for `current`, which an export may be older or newer than.
    is_confirmed: bool,
    /// Whether `current` comes from a pin, and so may be withheld or abandoned.
    was_pinned: bool,
    /// Why the job's new checkpoints are not served, as it was last logged.
    warning: Option<&'static str>,
    scratch: PathBuf,
    /// `None` until the location exists.
    repository: Option<Repository>,
    current: Option<Arc<Predictor>>,
    /// The manifest of `current`, if it has been read.
    manifest: Option<Manifest>,
    refused: BTreeSet<CheckpointName>,
    group: Option<(Placement, Connect)>,
    pace: Pace,
}

impl Follower {
    /// Follows `job` at `location`, a directory or `s3://bucket/prefix`, which need not exist yet.
    ///
    /// New versions keep the row type, the rule for unseen keys and the drift profile of `base`.
    /// `scratch_dir` needs room for three copies of the model's weights.
    ///
    /// # Errors
    /// Fails if `location` is invalid or `scratch_dir` cannot be written.
    pub fn new(
        location: &str,
        job: &str,
        base: Option<Arc<Predictor>>,
        scratch_dir: &Path,
    ) -> Result<Self> {
        tempfile::tempfile_in(scratch_dir).map_err(Error::io(scratch_dir))?;
        let mut follower = Self {
            uri: Location::parse(location).map_err(CheckpointError::from)?.uri().into(),
            job: job.into(),
            channel: LIVE.into(),
            choice: None,
            is_confirmed: false,
            was_pinned: false,
            warning: None,
            scratch: scratch_dir.into(),
            repository: None,
            current: base,
            manifest: None,
            refused: BTreeSet::new(),
            group: None,
            pace: Pace::default(),
        };
        match follower.repository() {
            Ok(repository) => follower.repository = Some(repository),
            Err(Error::Checkpoint(CheckpointError::Missing(_))) => {}
            Err(error) => return Err(error),
        }
        Ok(follower)
    }

    fn repository(&self) -> Result<Repository> {
        let open = || Ok(Repository::new(Store::open(&self.uri, Access::Read)?));
        self.repository.clone().map_or_else(open, Ok)
    }

    /// Follows another channel than `live`.
    #[must_use]
    pub fn with_channel(self, channel: &str) -> Self {
        Self { channel: channel.into(), ..self }
    }

    /// Follows only the slices of one server of a group. A base must come from
    /// [`Predictor::load_slices`] with the same placement.
    ///
    /// # Errors
    /// Fails if the base lacks rare rows. A server gets them back when it converts a checkpoint, so
    /// the copies of a slice would differ.
    pub fn in_group(self, placement: Placement, connect: Connect) -> Result<Self> {
        if let Some(rows) = self.current.as_ref().and_then(|base| base.shared.features.dropped_rows)
        {
            let problem = format!(
                "it lacks {rows} rare rows that the checkpoints have, so the servers of a group \
                 would disagree about them; export all rows, or do not follow the job"
            );
            return Err(Error::model(format!("the export of job {:?}", self.job), problem));
        }
        Ok(Self { group: Some((placement, connect)), ..self })
    }

    /// Sets what the next polls know about the other servers of the group.
    pub fn set_pace(&mut self, pace: Pace) {
        self.pace = pace;
    }

    fn placement(&self) -> Option<Placement> {
        self.group.as_ref().map(|(placement, _)| *placement)
    }

    /// Returns the version to serve. An export counts only once the channel is known to allow it.
    #[must_use]
    pub fn served(&self) -> Option<&Arc<Predictor>> {
        self.current.as_ref().filter(|_| self.is_confirmed)
    }

    /// Returns true if the channel has a pinned checkpoint.
    #[must_use]
    pub fn is_pinned(&self) -> bool {
        self.choice.as_ref().is_some_and(|choice| choice.pinned.is_some())
    }

    /// Reads the channel without loading a version.
    ///
    /// # Errors
    /// Fails if the location exists and cannot be read.
    pub async fn read_channel(&mut self) -> Result<()> {
        let choice = match self.repository() {
            Err(Error::Checkpoint(CheckpointError::Missing(_))) => None,
            repository => repository?.choice(&self.job, &self.channel).await?,
        };
        if choice != self.choice {
            self.refused.clear();
        }
        self.is_confirmed |= choice.is_none();
        self.choice = choice;
        Ok(())
    }

    /// Moves to the checkpoint of the channel. Returns `None` if that is the current version.
    ///
    /// # Errors
    /// Fails if the location cannot be read, or has no checkpoint of the channel's model.
    /// Also fails if the checkpoint is damaged or has no network, and later calls then skip it. The
    /// current version stays after any error.
    pub async fn poll(&mut self) -> Result<Option<Arc<Predictor>>> {
        self.read_channel().await?;
        let repository = self.repository()?;
        let Some(choice) = self.choice.clone() else {
            let mut history = History::new(&repository, &self.job, None).await?;
            let has_checkpoints = history.next().await?.is_some();
            self.warn_once(has_checkpoints.then_some(
                "it has no channel yet, which the first approved checkpoint with a network sets",
            ));
            return Ok(None);
        };
        let moved = match choice.pin() {
            Some(name) if self.refused.contains(&name) => {
                let problem = "it is pinned, but cannot be served; pin another one";
                return Err(Error::model(format!("checkpoint {name}"), problem));
            }
            Some(name) if self.has(&name) => None,
            Some(name) => {
                let manifest = repository.manifest(&self.job, &name).await?;
                Some(Box::pin(self.try_move(&repository, name, Ok(manifest))).await?)
            }
            None => Box::pin(self.follow(&repository, &choice.life)).await?,
        };
        self.was_pinned = self.is_pinned();
        self.is_confirmed |= self.life() == Some(choice.life.as_str());
        Ok(moved)
    }

    /// Logs why the job's new checkpoints are not served, unless that is known.
    fn warn_once(&mut self, cause: Option<&'static str>) {
        if let Some(cause) = cause.filter(|&cause| self.warning != Some(cause)) {
            let Self { uri, job, channel, .. } = &*self;
            let uri = downpour_platform::shell_word(uri);
            tracing::warn!(
                "the new checkpoints of job {job:?} are not served, because {cause}; to serve \
                 them, run `psctl model promote {uri} {job} --channel {channel}`"
            );
        }
        self.warning = cause;
    }

    async fn follow(
        &mut self,
        repository: &Repository,
        life: &str,
    ) -> Result<Option<Arc<Predictor>>> {
        let job = self.job.clone();
        let newest = repository.newest_ownership(&job).await?;
        let has_other_life = newest.as_ref().is_some_and(|newest| newest.life != life);
        self.warn_once(has_other_life.then_some("it has started fresh or restored another model"));
        let ownership =
            repository.find_ownership(&job, newest, |ownership| ownership.life == life).await?;
        let has_life = self.life() == Some(life);
        let goes_on = has_life && !self.was_pinned && !self.is_damaged();
        let known = self.version().filter(|_| goes_on);
        let mut preferred = self.preferred(life);
        preferred.retain(|name| known.as_ref().is_none_or(|known| name > known));
        let mut history = History::new(repository, &job, ownership).await?.since(known);
        let mut newest = None;
        while let Some((name, manifest)) = history.next_servable().await? {
            if manifest.as_ref().is_ok_and(|manifest| manifest.life != life) {
                continue;
            }
            if self.has(&name) {
                break;
            }
            if self.refused.contains(&name)
                || manifest.as_ref().is_ok_and(Manifest::has_unchecked_network)
            {
                continue;
            }
            let manifest = manifest.map_err(Error::from);
            if preferred.contains(&name) {
                return Box::pin(self.try_move(repository, name, manifest)).await.map(Some);
            }
            let has_older_preferred = preferred.iter().any(|preferred| *preferred < name);
            newest.get_or_insert_with(|| Box::new((name, manifest)));
            if !has_older_preferred {
                break;
            }
        }
        if let Some(newest) = newest.filter(|_| !(goes_on && self.pace.waits)) {
            let (name, manifest) = *newest;
            return Box::pin(self.try_move(repository, name, manifest)).await.map(Some);
        }
        if !has_life && self.refused.is_empty() {
            let problem = "its model has no approved checkpoint; choose another with `psctl model`";
            return Err(Error::model(format!("channel {} of job {job:?}", self.channel), problem));
        }
        Ok(None)
    }

    /// Returns the checkpoints of `life` that the peers have and this server lacks.
    fn preferred(&self, life: &str) -> Vec<CheckpointName> {
        let names = self.pace.preferred.iter().filter_map(|version| {
            let (name, _) = version.strip_prefix(life)?.strip_prefix('/')?.split_once('/')?;
            CheckpointName::new(name).ok()
        });
        names.filter(|name| !self.has(name)).collect()
    }

    /// Moves to a checkpoint, or remembers that it cannot be served.
    async fn try_move(
        &mut self,
        repository: &Repository,
        name: CheckpointName,
        manifest: Result<Manifest>,
    ) -> Result<Arc<Predictor>> {
        let moved = async { self.move_to(repository, manifest?).await }.await;
        match &moved {
            Ok(_) => self.refused.retain(|refused| *refused > name),
            Err(error) if is_transient(error) => {}
            Err(_) => _ = self.refused.insert(name),
        }
        moved
    }

    fn has(&self, name: &CheckpointName) -> bool {
        self.version().as_ref() == Some(name) && !self.is_damaged()
    }

    fn is_damaged(&self) -> bool {
        self.current.as_ref().is_some_and(|model| model.check_intact().is_err())
    }

    /// Returns the life of the job that the current version comes from.
    fn life(&self) -> Option<&str> {
        self.current.as_ref().map(|model| model.shared.features.life.as_str())
    }

    fn version(&self) -> Option<CheckpointName> {
        CheckpointName::new(self.current.as_ref()?.version()).ok()
    }

    async fn move_to(
        &mut self,
        repository: &Repository,
        target: Manifest,
    ) -> Result<Arc<Predictor>> {
        require_finished(&format!("checkpoint {}", target.checkpoint), &target.claims)?;
        export::require_checked_network(&target)?;
        let mut model = match (&self.current, self.increments(repository, &target).await?) {
            _ if self.is_damaged() => Box::pin(self.export(repository, &target)).await?,
            (Some(current), Some(steps)) => self.apply(repository, current, &steps).await?,
            // The files of changes are optional, so a problem with them is no error.
            _ => match Box::pin(self.apply_across_full(repository, &target)).await {
                Ok(Some(model)) => model,
                _ => self.export(repository, &target).await?,
            },
        };
        if let Some((_, connect)) = &self.group {
            model.connect(connect(&model));
        }
        let model = Arc::new(model);
        let replaced = self.current.replace(model.clone());
        // Unmapping large tables takes a while.
        tokio::task::spawn_blocking(move || drop(replaced));
        self.manifest = Some(target);
        Ok(model)
    }

    /// Returns the checkpoints from the current version, exclusive, to `target`, if each holds only
    /// changes to the same variables.
    async fn increments(
        &self,
        repository: &Repository,
        target: &Manifest,
    ) -> Result<Option<Vec<Manifest>>> {
        let version = self.current.as_ref().map(|model| model.version());
        let Some(at) = target.chain.iter().position(|name| Some(name.as_str()) == version) else {
            return Ok(None);
        };
        let mut chain = match &self.manifest {
            Some(current) if at + 1 == target.chain.len() => vec![current.clone(), target.clone()],
            _ => repository.chain_from(target.clone(), at).await?,
        };
        Ok(are_consecutive(&chain).then(|| chain.split_off(1)))
    }

    /// Reaches a `target` in the next chain, by the changes that were saved beside its first link.
    async fn apply_across_full(
        &self,
        repository: &Repository,
        target: &Manifest,
    ) -> Result<Option<Predictor>> {
        let Some((current, version)) = self.current.as_ref().zip(self.version()) else {
            return Ok(None);
        };
        let sum = |rows: fn(&Table) -> u64| current.tables.iter().map(rows).sum::<u64>();
        let full = target.chain.first().unwrap_or(&target.checkpoint);
        if *full <= version || sum(Table::changed_rows) > sum(Table::stored_rows) / 2 {
            return Ok(None);
        }
        let names = repository.names(&self.job).await?;
        let mut chain = match &self.manifest {
            Some(manifest) => vec![manifest.clone()],
            None => vec![repository.manifest(&self.job, &version).await?],
        };
        if let Some(last) = names.iter().rfind(|&name| name < full && *name > version) {
            let last = repository.manifest(&self.job, last).await?;
            let Some(missed) = self.increments(repository, &last).await? else { return Ok(None) };
            chain.extend(missed);
        }
        let mut next = repository.chain(target.clone()).await?;
        let bridge = repository.as_increment(next.remove(0), &chain[chain.len() - 1]).await?;
        let Some(bridge) = bridge else { return Ok(None) };
        chain.extend([bridge].into_iter().chain(next));
        if !are_consecutive(&chain) {
            return Ok(None);
        }
        self.apply(repository, current, &chain[1..]).await.map(Some)
    }

    async fn apply(
        &self,
        repository: &Repository,
        current: &Arc<Predictor>,
        steps: &[Manifest],
    ) -> Result<Predictor> {
        let mut delta = Delta::new(current.clone(), self.scratch.clone())?;
        let mut files = Vec::new();
        let mut dense_reads = Vec::new();
        for manifest in steps {
            delta.variables.clone_from(&manifest.variables);
            delta.version = manifest.checkpoint.to_string();
            delta.created_ms = manifest.created_ms;
            let all = (0..).map(ShardId).zip(&manifest.files);
            let changed = all.filter(|(_, file)| file.lsn > file.newer_than);
            for (shard, file) in changed {
                if self.placement().is_none_or(|own| own.needs(shard.0, manifest.job.shards)) {
                    files.push((manifest, shard));
                } else if file.blocks > 0 {
                    dense_reads.push(read_dense(repository, manifest, shard));
                }
            }
        }
        // The order of the results is that of the checkpoints, so the newest block wins.
        let mut dense = stream::iter(dense_reads).buffered(CONCURRENT_DENSE_READS);
        while let Some(blocks) = dense.try_next().await? {
            blocks.iter().try_for_each(|block| delta.apply(block))?;
        }
        let mut unread = files.as_slice();
        while !unread.is_empty() {
            let readers = repository.open_some(unread, Scope::Weights).await?;
            unread = &unread[readers.len()..];
            delta = blocking(move || readers.into_iter().try_fold(delta, Delta::read)).await?;
        }
        blocking(move || delta.finish()).await
    }

    async fn export(&self, repository: &Repository, target: &Manifest) -> Result<Predictor> {
        let graph = export::stored_graph(repository, target).await?;
        let mut options = Options { data: Some(Vec::new()), graph, ..Options::default() };
        if let Some(shared) = self.current.as_ref().map(|model| &model.shared) {
            (options.rows, options.unseen) = (shared.features.row_type, shared.features.unseen);
            // A Python model's network may be in the export only. Another life may have a different
            // network with the same shapes.
            let fits =
                shared.features.life == target.life && !GRAPH.is_withdrawn(&target.properties);
            let own = || fits.then(|| shared.graph.clone());
            options.graph = options.graph.or_else(own);
        }
        let object = format!("checkpoint {}", target.checkpoint);
        if options.graph.is_none() {
            return Err(Error::model(object, export::NO_NETWORK));
        }
        if let Some(doubt) = options.graph.as_ref().and_then(|graph| graph.doubt.as_ref()) {
            tracing::warn!("when Python stored the network of {object}, it warned that {doubt}");
        }
        // The mapped tables outlive their directory.
        let directory = tempfile::tempdir_in(&self.scratch).map_err(Error::io(&self.scratch))?;
        let placement = self.placement();
        let path = directory.path();
        match placement {
            Some(own) => {
                Box::pin(export::write_slices(repository, target.clone(), path, own, options))
                    .await?
            }
            None => export::write(repository, target.clone(), path, options).await?,
        };
        let current = self.current.clone();
        blocking(move || {
            let path = directory.path().to_string_lossy();
            let mut model = match placement {
                Some(own) => Predictor::load_slices(&path, own)?,
                None => Predictor::load(&path)?,
            };
            if let Some(current) = current.filter(|current| model.has_interface_of(current)) {
                model.profile = current.profile.clone();
                model.reserve_like(&current);
            }
            Ok(model)
        })
        .await
    }
}

/// Reads the dense blocks in the file of a shard whose rows other servers hold.
async fn read_dense(
    repository: &Repository,
    manifest: &Manifest,
    shard: ShardId,
) -> Result<Vec<Change>> {
    let mut reader = repository.open_scope(manifest, shard, Scope::Dense).await?;
    blocking(move || {
        let mut blocks = Vec::new();
        while let Some(piece) = reader.next_piece()? {
            blocks.extend(Change::decode(piece));
        }
        Ok(blocks)
    })
    .await
}

/// Returns true if each checkpoint has only changes to the variables of the previous one.
fn are_consecutive(chain: &[Manifest]) -> bool {
    let layout = |variable: &Variable| {
        (variable.id, variable.spec.name.clone(), variable.spec.shape.clone())
    };
    chain.windows(2).all(|pair| {
        let old = &pair[0];
        let new = &pair[1];
        let starts =
            new.files.iter().map(|file| Some(file.newer_than).filter(|&lsn| lsn != Lsn::ZERO));
        starts.eq(old.files.iter().map(|file| Some(file.lsn)))
            && old.variables.iter().map(layout).eq(new.variables.iter().map(layout))
            && GRAPH.property().text(&old.properties) == GRAPH.property().text(&new.properties)
    })
}

/// Returns true if the store or this machine is at fault, and not the checkpoint.
fn is_transient(error: &Error) -> bool {
    match error {
        Error::Checkpoint(error) => !error.is_damage(),
        error => matches!(error, Error::Io { .. }),
    }
}

/// The changes since a version, while they are being read.
struct Delta {
    base: Arc<Predictor>,
    version: String,
    created_ms: u64,
    variables: Vec<Variable>,
    tables: Update,
    weights: Vec<TensorProto>,
}

impl Delta {
    fn new(base: Arc<Predictor>, scratch: PathBuf) -> Result<Self> {
        Ok(Self {
            version: base.version.clone(),
            created_ms: base.created_ms,
            variables: Vec::new(),
            tables: Update::new(&base.tables, scratch),
            weights: crate::onnx::bound_weights(&base.shared.graph, base.network.files())?,
            base,
        })
    }

    fn read(mut self, mut reader: ShardReader) -> Result<Self> {
        while let Some(piece) = reader.next_piece()? {
            if let Some(change) = Change::decode(piece) {
                self.apply(&change)?;
            }
            self.tables.limit_memory()?;
        }
        Ok(self)
    }

    fn apply(&mut self, change: &Change) -> Result<()> {
        let problem = "its variables differ from those of the model in use";
        self.add(change)
            .ok_or_else(|| Error::model(format!("checkpoint {}", self.version), problem))
    }

    /// Applies a change of weights. Returns `None` if it does not fit the model.
    fn add(&mut self, change: &Change) -> Option<()> {
        let id = match change {
            Change::Written(rows) => rows.variable,
            Change::Removed(variable, _) => *variable,
        };
        let spec = &self.variables.iter().find(|variable| variable.id == id)?.spec;
        let table = || self.base.tables.iter().position(|table| table.name == spec.name);
        match (change, &spec.shape) {
            _ if item_set::is_inputs_table(&spec.name) => {}
            (Change::Removed(_, keys), _) => {
                let index = table()?;
                for &key in keys.iter().filter(|&&key| self.base.tables[index].holds(key)) {
                    self.tables.changes_of(index).remove(key);
                }
            }
            (Change::Written(rows), Shape::Table(_)) => {
                let index = table()?;
                let table = &self.base.tables[index];
                let mut row = vec![0f32; table.dim];
                for (key, floats) in rows.iter().filter(|(key, _)| table.holds(*key)) {
                    let bytes: &mut [u8] = bytemuck::cast_slice_mut(&mut row);
                    bytes.copy_from_slice(floats.get(..bytes.len())?);
                    self.tables.changes_of(index).insert(key, &row);
                }
            }
            (Change::Written(blocks), Shape::Dense(dense)) => {
                let mut weights = self.weights.iter_mut();
                let Some(weight) = weights.find(|weight| weight.name == spec.name) else {
                    // The network does not use this variable.
                    return Some(());
                };
                for (block, values) in blocks.iter() {
                    // With `Scope::Dense`, the optimizer's state follows the weights.
                    let values = values.get(..dense.block_len(block as u32) * FLOAT_BYTES)?;
                    let start = block as usize * dense.block_floats as usize * FLOAT_BYTES;
                    weight.raw_data.get_mut(start..start + values.len())?.copy_from_slice(values);
                }
            }
        }
        Some(())
    }

    fn finish(self) -> Result<Predictor> {
        let Self { base, version, created_ms, tables, variables, .. } = self;
        let mut tables = tables.finish()?;
        for Variable { spec, .. } in &variables {
            if let Some(table) = tables.iter_mut().find(|table| table.name == spec.name) {
                table.projection = spec.optimizer.projection;
            }
        }
        let network = match crate::onnx::bind(&base.shared.graph.template, &self.weights) {
            files if files == *base.network.files() => base.network.clone(),
            files => Network::new(files)?.into(),
        };
        let ids = IdNetwork::new(&base.shared.graph, &base.shared.trained, &network)?;
        let shared = base.shared.clone();
        let profile = base.profile.clone();
        let model = Predictor {
            shared,
            version,
            created_ms,
            tables,
            network,
            splits: Default::default(),
            ids,
            profile,
            peers: None,
        };
        model.reserve_like(&base);
        Ok(model)
    }
}
