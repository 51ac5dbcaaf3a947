//! Writes the shards that this server leads, of each job one at a time, while pushes go on; or some at a time, where all are small or workers hold.
//!
//! A shard is cut exactly at its last record and read piece by piece; between two pieces the reader rests at least as long as it read (4.5 ms at most), so that those who push
//! have the cores. While workers hold, or pushes would have to wait for it, it does not. The file is stored under a name that no other tenure, position or attempt has, and reported once the commit LSN has reached its
//! position: what is in a checkpoint is never lost.

use std::collections::{BTreeSet, HashSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use downpour_checkpoint::Error;
use downpour_checkpoint::catalog::Catalog;
use downpour_checkpoint::head::Owner;
use downpour_checkpoint::manifest::ShardEntry;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::store::Access;
use downpour_checkpoint::write::{Progress, Scratch, ShardFile, ShardWriter};
use downpour_core::checkpoint::{CheckpointOrder, Hold};
use downpour_core::id::{Epoch, JobId, Lsn};
use downpour_core::view::JobView;
use downpour_proto::{threads, v1};
use futures::StreamExt as _;
use futures::stream::{self, FuturesUnordered};
use tokio::sync::watch;
use tonic::Status;
use tracing::{info, warn};

use crate::cut::CutId;
use crate::hosted::{Hosted, ShardKey};
use crate::life::Life;
use crate::pace::nap;
use crate::shard::Role;

/// Between two looks for something to do.
const ROUND: Duration = Duration::from_millis(100);
/// After a shard could not be stored.
const PAUSE: Duration = Duration::from_secs(1);
/// Bytes of a piece: what pushes to the shard wait for at most.
const PIECE_BYTES: usize = 256 << 10;
/// A rest is at most so many times as long as the piece before it took.
const REST: u32 = 11;
/// What a piece and its rest may take together, so that on slow processors too 2 GiB are saved in a minute. A piece that takes more than half of it is followed
/// by a rest as long as itself, up to this.
const PIECE_TIME: Duration = Duration::from_micros(4500);
/// Shards that are saved at a time where workers hold until all are.
const HELD_AT_ONCE: usize = 4;
/// And where those that are due have less than this together: what is trained between the first cut and the last is trained again by who goes on from the files.
const SMALL_BYTES: u64 = 64 << 20;
const SMALL_AT_ONCE: usize = 32;
/// A reader that takes nothing for so long is given up.
const HANG_MAX: Duration = Duration::from_secs(30);
/// A coordinator that does not commit a report for this long is passed over.
const REPORT_PATIENCE: Duration = Duration::from_secs(2);

/// A shard's part of a checkpoint, in one tenure.
type Part = (ShardKey, Epoch, String);

/// Runs until the incarnation ends. Each job is saved by itself, and at each place: one that takes long, or a place that hangs, holds up no other.
pub(crate) async fn run(life: Arc<Life>) {
    let (mut saving, mut busy) = (FuturesUnordered::new(), BTreeSet::new());
    let mut rounds = tokio::time::interval(ROUND);
    rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        for view in life.views() {
            if let Some(order) = cutting(&view)
                && busy.insert((view.job, order.uri.clone()))
            {
                saving.push(save_job(Arc::clone(&life), view.job, order.uri.clone()));
            }
        }
        tokio::select! {
            Some(saved) = saving.next() => {
                busy.remove(&saved);
            }
            _ = rounds.tick() => {}
        }
    }
}

/// The checkpoint for which shards of a job are to be cut.
fn cutting(view: &JobView) -> Option<&CheckpointOrder> {
    view.orders.checkpoint.as_ref().filter(|order| order.hold != Hold::Awaited)
}

/// Whether a checkpoint is whole or was given up: nobody wants what is stored for it now.
fn is_over(life: &Life, job: JobId, checkpoint: &str) -> bool {
    let view = life.view(job);
    let order = view.as_ref().and_then(|view| cutting(view));
    order.is_none_or(|order| order.checkpoint != checkpoint)
}

/// Saves the shards of a job that are led here, as long as it has a checkpoint at this place for which they are to be cut.
async fn save_job(life: Arc<Life>, job: JobId, uri: String) -> (JobId, String) {
    let mut done: HashSet<Part> = HashSet::new();
    while let Some(view) = life.view(job)
        && let Some(order) = cutting(&view).filter(|order| order.uri == uri)
    {
        done.retain(|(_, _, checkpoint)| *checkpoint == order.checkpoint);
        let part =
            |hosted: &Hosted| (hosted.key, hosted.shard.lock().epoch(), order.checkpoint.clone());
        let mut due = led(&life, &view);
        due.retain(|hosted| !done.contains(&part(hosted)));
        if !due.is_empty() {
            // Whoever led them before this server may have stored them.
            let stored = report(&life, job, &order.checkpoint, Vec::new()).await;
            let stored = stored.unwrap_or_else(|status| {
                warn!(%job, %status, "not known what others have stored of the job's checkpoint");
                Vec::new()
            });
            let is_stored = |hosted: &Arc<Hosted>| stored.contains(&hosted.key.shard.0);
            done.extend(due.iter().filter(|hosted| is_stored(hosted)).map(|hosted| part(hosted)));
            due.retain(|hosted| !is_stored(hosted));
        }
        let bytes = due.iter().map(|hosted| hosted.shard.lock().state().copy_bytes()).sum();
        let at_once = at_once(order, bytes);
        let saves = due.into_iter().map(|hosted| async {
            let hosted = hosted;
            let part = part(&hosted);
            (save(&life, &hosted, &view, (order, at_once), part.1).await, part)
        });
        let mut saves = pin!(stream::iter(saves).buffer_unordered(at_once));
        let mut pause = ROUND;
        while let Some((saved, part)) = saves.next().await {
            let Err(error) = saved else {
                life.file_worked(part.0, &part.2);
                done.insert(part);
                continue;
            };
            let (key, epoch, checkpoint) = part;
            if is_over(&life, job, &checkpoint) {
                continue;
            }
            life.file_failed((key, epoch), &checkpoint, &error, false);
            let ShardKey { job, shard } = key;
            warn!(%job, %shard, %epoch, checkpoint, error = format!("{error:#}"),
                "a shard could not be saved; it is tried again");
            pause = PAUSE;
        }
        tokio::time::sleep(pause).await;
    }
    (job, uri)
}

/// How many shards of so many bytes together are saved at a time.
fn at_once(order: &CheckpointOrder, bytes: u64) -> usize {
    match order.hold {
        _ if bytes < SMALL_BYTES => SMALL_AT_ONCE,
        Hold::None => 1,
        _ => HELD_AT_ONCE,
    }
}

/// The shards of a job that this server serves and that have something to save, by rising number.
fn led(life: &Life, view: &JobView) -> Vec<Arc<Hosted>> {
    let mut led = life.all();
    led.retain(|hosted| {
        let shard = hosted.shard.lock();
        let serves = matches!(shard.role(), Role::Primary(_));
        hosted.key.job == view.job && serves && shard.last() > Lsn::ZERO
    });
    led.sort_by_key(|hosted| hosted.key);
    led
}

async fn save(
    life: &Arc<Life>,
    hosted: &Arc<Hosted>,
    view: &JobView,
    (order, at_once): (&CheckpointOrder, usize),
    epoch: Epoch,
) -> anyhow::Result<()> {
    let started = Instant::now();
    let shard = hosted.key.shard;
    let newer_than = order.newer_than.get(shard.0 as usize).copied().unwrap_or(Lsn::ZERO);
    let owner = Owner {
        job: view.spec.name.clone(),
        shard,
        shards: view.spec.shards,
        seed: view.spec.seed,
    };
    let cut = OpenCut::new(hosted, epoch, newer_than)?;
    let (pieces, piece) = watch::channel(());
    // All that are being saved share it.
    let jobs = life.views().iter().filter(|view| cutting(view).is_some()).count();
    let memory_bytes_max = life.process.memory.scratch() / (at_once * jobs.max(1));
    let writer = ShardWriter::new(owner, Scratch { memory_bytes_max, ..Scratch::default() });
    let reading = (Arc::clone(hosted), cut.1, Arc::clone(life), order.checkpoint.clone());
    let hold = order.hold;
    let reading = threads::blocking(move || {
        let (hosted, cut, life, checkpoint) = reading;
        let stopped = || life.token.is_cancelled() || is_over(&life, hosted.key.job, &checkpoint);
        read(&hosted, cut, writer, &pieces, |took| rest(hold, took), stopped)
    });
    let file = tokio::select! {
        file = reading => file.context("read the shard")??,
        () = hang(piece) => bail!("the disk for temporary files took nothing for {HANG_MAX:?}"),
    };
    drop(cut);
    let lsn = file.lsn;
    let catalog = super::catalog(&order.uri, Access::Write).await?;
    let name = CheckpointName::new(order.checkpoint.as_str())?;
    let entry = store(&catalog, &view.spec.name, &name, hosted, epoch, file).await?;
    committed(hosted, epoch, lsn).await?;
    let ShardEntry { lsn, newer_than, attempt, bytes, crc32, rows, blocks } = entry;
    let saved = v1::ShardSaved {
        shard: shard.0,
        epoch: epoch.0,
        lsn: lsn.0,
        newer_than: newer_than.0,
        attempt,
        bytes,
        crc32,
        rows,
        blocks,
    };
    let reported = report(life, hosted.key.job, &order.checkpoint, vec![saved]).await;
    reported.context("report it")?;
    info!(job = %hosted.key.job, %shard, checkpoint = order.checkpoint, %lsn, bytes, rows,
        seconds = started.elapsed().as_secs_f64(), "saved");
    Ok(())
}

/// Tells what was saved, and is told which shards are stored, by whomever.
async fn report(
    life: &Life,
    job: JobId,
    checkpoint: &str,
    saved: Vec<v1::ShardSaved>,
) -> Result<Vec<u32>, Status> {
    let request = v1::ReportSavedRequest { job: job.0, checkpoint: checkpoint.into(), saved };
    let report = life.process.coordinators.call(REPORT_PATIENCE, |mut client| {
        let request = request.clone();
        async move { client.report_saved(request).await }
    });
    Ok(report.await?.into_inner().stored)
}

/// Returns when no piece was taken for long: pushes must not pay for a reader that hangs, and it finds its cut closed should it go on.
async fn hang(mut piece: watch::Receiver<()>) {
    while let Ok(changed) = tokio::time::timeout(HANG_MAX, piece.changed()).await {
        if changed.is_err() {
            // It ended, and its result is there.
            std::future::pending::<()>().await;
        }
    }
}

/// Closes a cut whatever becomes of its reader: an open one makes every write dearer.
struct OpenCut<'a>(&'a Hosted, CutId);

impl<'a> OpenCut<'a> {
    fn new(hosted: &'a Hosted, epoch: Epoch, newer_than: Lsn) -> anyhow::Result<Self> {
        let mut shard = hosted.shard.lock();
        let open = if shard.epoch() == epoch { shard.open_cut(newer_than) } else { None };
        Ok(OpenCut(hosted, open.context("the shard is no longer served here")?))
    }
}

impl Drop for OpenCut<'_> {
    fn drop(&mut self) {
        self.0.shard.lock().close_cut(self.1);
    }
}

/// How long to rest after a piece that took so long.
fn rest(hold: Hold, took: Duration) -> Duration {
    if hold != Hold::None {
        return Duration::ZERO;
    }
    PIECE_TIME.saturating_sub(took).max(took).min(took * REST).min(PIECE_TIME)
}

/// Reads a whole cut, and after each piece rests for what `rest` makes of the time that it took. On a thread that may block.
fn read(
    hosted: &Hosted,
    cut: CutId,
    mut writer: ShardWriter,
    pieces: &watch::Sender<()>,
    rest: impl Fn(Duration) -> Duration,
    stopped: impl Fn() -> bool,
) -> anyhow::Result<ShardFile> {
    loop {
        if stopped() {
            bail!("the server stops, or the checkpoint is over");
        }
        let started = Instant::now();
        let piece = hosted.shard.lock().read_cut(cut, PIECE_BYTES)?;
        match writer.take(piece)? {
            Progress::Whole(file) => return Ok(file),
            Progress::More(more) => writer = more,
        }
        pieces.send_replace(());
        let rested = Instant::now() + rest(started.elapsed());
        while let Some(nap) = nap(rested, || hosted.shard.lock().cuts_press()) {
            std::thread::sleep(nap);
        }
    }
}

/// The number of an attempt. A tenure that has logged nothing is at the position where the one before it ended, whose primary may still write and not know that it
/// was replaced: each such tenure has numbers of its own. They begin anew after 65,536 attempts, when none of those is under way any more.
fn attempt(tenure: Epoch, lsn: Lsn, begun: u32) -> u32 {
    let silent = tenure.0.saturating_sub(lsn.epoch().0) as u32;
    silent << u16::BITS | u32::from(begun as u16)
}

/// Under a name that nobody else has.
async fn store(
    catalog: &Catalog,
    job: &str,
    name: &CheckpointName,
    hosted: &Hosted,
    epoch: Epoch,
    file: ShardFile,
) -> anyhow::Result<ShardEntry> {
    // One that broke off may have left its name taken: the next one has another.
    let begun = hosted.saves.fetch_add(1, std::sync::atomic::Ordering::Relaxed) + 1;
    let attempt = attempt(epoch, file.lsn, begun);
    match catalog.create_file(job, name, hosted.key.shard, attempt, file).await {
        Ok(entry) => Ok(entry),
        Err(error @ Error::Exists(_)) => Err(error).context("another name is tried next"),
        Err(error) => Err(error.into()),
    }
}

/// Waits until every member has what was cut.
async fn committed(hosted: &Hosted, epoch: Epoch, lsn: Lsn) -> anyhow::Result<()> {
    let mut changed: watch::Receiver<()> = hosted.changed.subscribe();
    loop {
        {
            let shard = hosted.shard.lock();
            if shard.epoch() != epoch || !matches!(shard.role(), Role::Primary(_)) {
                bail!("the shard is no longer served here");
            }
            if shard.commit() >= lsn {
                return Ok(());
            }
        }
        changed.changed().await.context("the shard is gone")?;
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use futures::FutureExt;

    use super::*;
    use crate::hostile::{serving, serving_with};
    use crate::shard::tests::fixture::{counting, push, route, ticket, view};

    #[tokio::test]
    async fn a_shard_is_saved_however_often_it_was_before() {
        let (life, _) = serving();
        let hosted = life.all().pop().expect("one shard");
        hosted.saves.store(5000, std::sync::atomic::Ordering::Relaxed);
        let cut = OpenCut::new(&hosted, Epoch(1), Lsn::ZERO).expect("it serves");
        let owner = Owner { job: "job".into(), shard: hosted.key.shard, shards: 1, seed: 11 };
        let writer = ShardWriter::new(owner, Scratch::default());
        let (pieces, _) = watch::channel(());
        let file = read(&hosted, cut.1, writer, &pieces, |_| Duration::ZERO, || false)
            .expect("it is small");
        let dir = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", dir.path().display());
        let catalog = super::super::catalog(&uri, Access::Write).await.expect("a place");
        let name = CheckpointName::at(1, 0);
        let stored = store(&catalog, "job", &name, &hosted, Epoch(1), file).await;
        assert_eq!(stored.expect("a free name").attempt, 5001);
    }

    #[test]
    fn a_slow_reader_rests_less_for_its_time_but_not_less_than_that() {
        let rest = |hold, took| rest(hold, Duration::from_micros(took)).as_micros();
        let rests = [100, 1_400, 3_000, 10_000_000].map(|took| rest(Hold::None, took));
        assert_eq!(rests, [1_100, 3_100, 3_000, 4_500]);
        assert_eq!(rest(Hold::Complete, 1_400), 0, "workers wait");
    }

    #[tokio::test]
    async fn a_reader_that_pushes_would_have_to_wait_for_does_not_rest() {
        // So little may be saved for a cut that it presses all the time.
        let (life, _) = serving_with(|config| config.shard_log_bytes_max = 1);
        let hosted = life.all().pop().expect("one shard");
        ticket(push(&mut hosted.shard.lock(), counting(1, &[3])));
        let cut = hosted.shard.lock().open_cut(Lsn::ZERO).expect("it serves");
        let owner = Owner { job: "job".into(), shard: hosted.key.shard, shards: 1, seed: 11 };
        let writer = ShardWriter::new(owner, Scratch::default());
        let reading = threads::blocking(move || {
            let (pieces, _) = watch::channel(());
            read(&hosted, cut, writer, &pieces, |_| Duration::from_secs(3600), || false)
        });
        let read = tokio::time::timeout(Duration::from_secs(60), reading).await;
        let read = read.expect("it does not rest");
        read.expect("it ends").expect("it is small");
    }

    #[test]
    fn a_tenure_that_has_logged_nothing_writes_under_other_names_than_the_one_before_it() {
        let last = Lsn::new(Epoch(1), 157);
        let attempts = [1, 2, 3].map(|tenure| attempt(Epoch(tenure), last, 1));
        assert_eq!(attempts, [1, 0x1_0001, 0x2_0001]);
        assert_eq!(attempt(Epoch(2), Lsn::new(Epoch(2), 1), 70_000), 70_000 - 65_536);
    }

    /// The view of a job of one shard that is led here and is to be saved.
    fn ordered(folder: &Path, job: u64, members: &[u32]) -> JobView {
        let mut view = JobView::clone(&view(2, route(1, 2, 1, members)));
        view.job = JobId(job);
        view.orders.checkpoint = Some(CheckpointOrder {
            uri: format!("file://{}", folder.display()),
            checkpoint: format!("of-{job}"),
            newer_than: Vec::new(),
            hold: Hold::None,
        });
        view
    }

    /// Waits until there is a file of what [`ordered`] orders.
    async fn stored(folder: &Path, job: u64) {
        let files = folder.join("job").join(format!("of-{job}"));
        let is_there = || files.read_dir().is_ok_and(|mut files| files.next().is_some());
        let waiting = async {
            while !is_there() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), waiting).await.expect("it is stored");
    }

    #[tokio::test]
    async fn a_checkpoint_that_does_not_go_on_holds_up_no_other_job_and_no_other_place() {
        let (life, _) = serving();
        let [folder, elsewhere] = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
        // Its file is never reported, for a member lacks what is in it.
        life.on_view(ordered(folder.path(), 1, &[1, 2]));
        let hosted = life.all().pop().expect("one shard");
        ticket(push(&mut hosted.shard.lock(), counting(1, &[3])));
        let saving = tokio::spawn(run(Arc::clone(&life)));
        stored(folder.path(), 1).await;
        life.on_view(ordered(folder.path(), 2, &[1]));
        stored(folder.path(), 2).await;
        // It was given up, and the next one goes to another place.
        life.on_view(ordered(elsewhere.path(), 1, &[1, 2]));
        stored(elsewhere.path(), 1).await;
        saving.abort();
    }

    #[tokio::test]
    async fn a_file_is_not_reported_while_a_member_lacks_what_is_in_it() {
        let (life, _) = serving();
        let folder = tempfile::tempdir().expect("a folder");
        let view = ordered(folder.path(), 1, &[1, 2]);
        life.on_view(view.clone());
        let hosted = life.all().pop().expect("one shard");
        let pushed = ticket(push(&mut hosted.shard.lock(), counting(1, &[3])));
        let commit = hosted.shard.lock().commit();
        assert!(matches!(committed(&hosted, Epoch(1), commit).now_or_never(), Some(Ok(()))));
        assert!(committed(&hosted, Epoch(1), pushed.lsn).now_or_never().is_none());
        let order = cutting(&view).expect("it is being taken");
        let replaced = async {
            stored(folder.path(), 1).await;
            life.with(&hosted, |shard| shard.on_route(&route(2, 1, 2, &[1, 2])));
        };
        let (saved, ()) = tokio::join!(save(&life, &hosted, &view, (order, 1), Epoch(1)), replaced);
        let error = saved.expect_err("the push may have died with the tenure");
        assert_eq!(error.to_string(), "the shard is no longer served here");
    }

    #[tokio::test]
    async fn nothing_is_stored_for_a_checkpoint_that_was_given_up() {
        let (life, _) = serving();
        let folder = tempfile::tempdir().expect("a folder");
        let hosted = life.all().pop().expect("one shard");
        let before = ordered(folder.path(), 1, &[1]);
        let order = cutting(&before).expect("it was being taken");
        let saved = save(&life, &hosted, &before, (order, 1), Epoch(1)).await;
        assert!(saved.is_err_and(|error| error.to_string().contains("is over")));
        assert_eq!(folder.path().read_dir().expect("readable").count(), 0);
    }
}
