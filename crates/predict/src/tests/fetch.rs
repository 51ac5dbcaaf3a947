//! Tests of models whose rows are on disk or in another process.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use arrow_array::{ArrayRef, Float64Array, StringArray};
use arrow_schema::Field;
use futures::FutureExt as _;
use futures::future::BoxFuture;

use super::{Fixture, SAMPLES, Sample, batch, in_parts, load, scores};
use crate::export::Options;
use crate::fetch::FetchedRows;
use crate::peer_rows::PeerRows;
use crate::table::Budget;
use crate::{Error, Predictor, Result, RowSource, RowType, TableKeys, TableRows};

fn users(count: usize) -> Vec<String> {
    (0..count).map(|user| user.to_string()).collect()
}

fn samples(users: &[String]) -> Vec<Sample<'_>> {
    users.iter().map(|user| (Some(user.as_str()), &[][..], None)).collect()
}

/// Saves a full checkpoint in which each of `users` has another row.
async fn save(fixture: &mut Fixture, users: &[String]) {
    let mut rows = Vec::new();
    for (index, user) in users.iter().enumerate() {
        rows.push(("user", user.as_str(), index as f32 / users.len() as f32));
    }
    fixture.job.save(&rows, 0.1, false).await;
}

fn load_with_cache(fixture: &Fixture, name: &str, memory: u64) -> Predictor {
    let mut model = load(&fixture.path(name)).unwrap();
    Budget::new(memory).apply(&mut model.tables);
    assert!(model.needs_fetch());
    model
}

#[tokio::test]
async fn cached_and_cold_rows_give_the_same_bits() {
    let mut fixture = Fixture::new().await;
    let users = users(1500);
    save(&mut fixture, &users[..1200]).await;
    for (rows, parts) in [(RowType::F32, 1), (RowType::Fp16, 2), (RowType::Int8, 2)] {
        let name = format!("{rows:?}");
        let options = in_parts(parts, &Options { rows, ..Options::default() });
        let (in_place, _) = fixture.export(&name, options).await.unwrap();
        assert!(!in_place.needs_fetch());
        let cached = load_with_cache(&fixture, &name, 8000);
        for count in [1500, 10, 10] {
            let rows = batch(&samples(&users[1500 - count..]));
            assert_eq!(cached.predict(&rows).unwrap(), in_place.predict(&rows).unwrap());
        }

        let encoded = cached.encode(&batch(&samples(&users[..1]))).unwrap();
        let fresh = load_with_cache(&fixture, &name, 8000);
        assert!(!fresh.is_in_memory(&encoded));
        let expected = fresh.fetch(&[&encoded]).await.unwrap().run(None).unwrap();
        assert!(fresh.is_in_memory(&encoded));
        let ready = fresh.fetch(&[&encoded]).now_or_never().unwrap().unwrap();
        assert_eq!(ready.run(None).unwrap(), expected);
    }
}

#[tokio::test]
async fn cache_never_gives_a_row_of_another_version() {
    let mut fixture = Fixture::new().await;
    let users = users(2000);
    save(&mut fixture, &users).await;
    fixture.export("base", in_parts(2, &Options::default())).await.unwrap();
    let base = Arc::new(load_with_cache(&fixture, "base", 40_000));
    let rows = batch(&samples(&users[..40]));
    let mut versions = vec![(base.clone(), base.predict(&rows).unwrap())];
    let mut follower = fixture.follow(Some(base));
    // Large changes move to disk, and small ones stay in memory. NaN removes rows.
    for (round, (count, value)) in [(40, 0.5), (1, 0.25), (20, f32::NAN)].into_iter().enumerate() {
        let changed = users[..count].iter().map(|user| ("user", user.as_str(), value));
        fixture.job.save(&Vec::from_iter(changed), 0.1, true).await;
        let followed = follower.poll().await.unwrap().unwrap();
        assert!(followed.needs_fetch());
        let (exported, _) = fixture.export(&round.to_string(), Options::default()).await.unwrap();
        versions.push((followed, exported.predict(&rows).unwrap()));
        for (model, expected) in &versions {
            assert_eq!(model.predict(&rows).unwrap(), *expected);
        }
    }
}

#[tokio::test]
async fn damaged_row_is_not_served_from_the_cache() {
    let mut fixture = Fixture::new().await;
    let users = users(4000);
    save(&mut fixture, &users).await;
    fixture.export("model", in_parts(2, &Options::default())).await.unwrap();
    let names = super::names(&fixture.path("model"));
    let part = names.iter().find(|name| name.starts_with("rows-")).unwrap();
    let path = fixture.path("model").join(part);
    let mut bytes = std::fs::read(&path).unwrap();
    let position = bytes.len() * 3 / 4;
    bytes[position] ^= 1;
    std::fs::write(path, bytes).unwrap();
    let model = load_with_cache(&fixture, "model", 40_000);
    for users in [&users[..], &users[..1]] {
        let error = model.predict(&batch(&samples(users))).unwrap_err().to_string();
        assert!(error.contains("the checksum does not match"), "{error}");
    }
}

enum Peer {
    Holding(Arc<Predictor>),
    Down,
    /// Answers with fewer keys than it was asked for.
    Truncating,
}

impl RowSource for Peer {
    fn fetch<'a>(&'a self, wanted: &'a [TableKeys]) -> BoxFuture<'a, Result<Vec<TableRows>>> {
        Box::pin(async move {
            match self {
                Self::Holding(model) => model.read_rows(wanted).await,
                Self::Down => Err(Error::Unavailable("the peer is down".into())),
                Self::Truncating => Ok(vec![TableRows::default(); wanted.len()]),
            }
        })
    }
}

#[tokio::test]
async fn rows_of_a_peer_are_exact_or_an_error() {
    let fixture = Fixture::new().await;
    let (whole, _) = fixture.export("model", Options::default()).await.unwrap();
    let mut sliced = load_with_cache(&fixture, "model", 0);
    let users = sliced.tables.iter().position(|table| table.name == "user").unwrap();
    sliced.tables[users].slice = Some(Arc::new(|_| false));

    let joined = sliced.with_source(Arc::new(Peer::Holding(whole.clone())));
    assert_eq!(scores(&joined), scores(&whole));
    let columns: [(&str, ArrayRef); 3] = [
        ("user", Arc::new(StringArray::from(vec!["ada"]))),
        ("tags", Arc::new(StringArray::from(vec!["a", "new", "b"]))),
        ("price", Arc::new(Float64Array::from(vec![1.0, 2.0, 3.0]))),
    ];
    let columns =
        columns.map(|(name, array)| (Field::new(name, array.data_type().clone(), true), array));
    let expected = whole.run_for_user(&columns, None).unwrap();
    assert_eq!(joined.run_for_user(&columns, None).unwrap(), expected);

    let wanted = [TableKeys { table: users, keys: vec![1] }];
    assert!(matches!(sliced.read_rows(&wanted).await, Err(Error::Unavailable(_))));
    let down = sliced.with_source(Arc::new(Peer::Down));
    let truncating = sliced.with_source(Arc::new(Peer::Truncating));
    for model in [sliced, down, truncating] {
        assert!(matches!(model.predict(&batch(SAMPLES)), Err(Error::Unavailable(_))));
        assert!(matches!(model.run_for_user(&columns, None), Err(Error::Unavailable(_))));
    }
}

/// A peer that counts the keys that it is asked for.
struct CountingPeer {
    model: Arc<Predictor>,
    is_up: AtomicBool,
    keys: AtomicUsize,
}

impl CountingPeer {
    fn new(model: &Arc<Predictor>) -> Arc<Self> {
        Arc::new(Self { model: model.clone(), is_up: true.into(), keys: 0.into() })
    }

    fn take_count(&self) -> usize {
        self.keys.swap(0, Relaxed)
    }
}

impl RowSource for CountingPeer {
    fn fetch<'a>(&'a self, wanted: &'a [TableKeys]) -> BoxFuture<'a, Result<Vec<TableRows>>> {
        self.keys.fetch_add(wanted.iter().map(|own| own.keys.len()).sum(), Relaxed);
        match self.is_reachable() {
            true => Box::pin(self.model.read_rows(wanted)),
            false => Peer::Down.fetch(wanted),
        }
    }

    fn is_reachable(&self) -> bool {
        self.is_up.load(Relaxed)
    }
}

/// Returns an export as one server has it, and as a server that holds none of its rows does.
async fn whole_and_empty(fixture: &Fixture) -> (Arc<Predictor>, Predictor) {
    let (whole, _) = fixture.export("model", Options::default()).await.unwrap();
    let mut empty = load(&fixture.path("model")).unwrap();
    empty.tables.iter_mut().for_each(|table| table.slice = Some(Arc::new(|_| false)));
    (whole, empty)
}

#[tokio::test]
async fn rows_of_a_reachable_peer_are_reused_for_one_version() {
    let fixture = Fixture::new().await;
    let (whole, empty) = whole_and_empty(&fixture).await;
    let peer = CountingPeer::new(&whole);
    let joined = empty.with_source(peer.clone());
    assert_eq!(scores(&joined), scores(&whole));
    let keys = peer.take_count();
    assert!(keys > 0);
    assert_eq!((scores(&joined), peer.take_count()), (scores(&whole), 0));
    let next = joined.with_source(peer.clone());
    assert_eq!((scores(&next), peer.take_count()), (scores(&whole), keys));

    peer.is_up.store(false, Relaxed);
    assert!(matches!(joined.predict(&batch(SAMPLES)), Err(Error::Unavailable(_))));
}

#[tokio::test]
async fn small_table_stays_cached_while_a_large_one_overflows() {
    let fixture = Fixture::new().await;
    let (whole, mut model) = whole_and_empty(&fixture).await;
    let peer = CountingPeer::new(&whole);
    model.peers = Some(PeerRows::new(peer.clone(), model.tables.len(), 4096));
    let asked_for = async |table: usize, keys: Range<u64>| {
        let keys = Vec::from_iter(keys);
        model.fetch_rows(vec![(table, &keys)], &mut FetchedRows::default()).await.unwrap();
        peer.take_count()
    };
    assert_eq!(asked_for(0, 0..10).await, 10);
    for first in (0..1000).step_by(10) {
        assert_eq!(asked_for(1, first..first + 10).await, 10);
        assert_eq!(asked_for(0, 0..10).await, 0);
    }
    // An unseen key takes 16 bytes.
    assert!(asked_for(1, 0..1000).await >= 1000 - 4096 / 16);

    // A table that has filled the cache makes room, even if it gets no further rows.
    assert_eq!(asked_for(1, 2000..2200).await, 200);
    assert_eq!(asked_for(1, 2000..2200).await, 0);
    assert_eq!(asked_for(0, 100..200).await, 100);
    assert_eq!(asked_for(0, 100..200).await, 0);
    assert_eq!(asked_for(1, 2000..2200).await, 200);
}
