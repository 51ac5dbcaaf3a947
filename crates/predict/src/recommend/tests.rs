use std::sync::Arc;

use futures::future::BoxFuture;
use serde_json::json;

use super::*;
use crate::export::Options;
use crate::testing::{self, TinyJob};
use crate::{Placement, probe};

fn assert_matches_brute_force(users: &[f32], items: &[f32], dim: usize, k: usize) {
    let count = (items.len() / dim) as u32;
    let blocks = items.chunks(BLOCK_ITEMS * dim).map(|block| Block::new(block.into(), dim));
    let queries = Vec::from_iter(users.chunks(dim).zip(0..).map(|(vector, user)| {
        let excluded = (0..count).filter(|item| user == 1 || (user + item) % 7 == 0).collect();
        let period = if user == 3 { 100 } else { 5 };
        let allowed = (user % 3 == 0).then(|| (0..count).map(|item| item % period < 2).collect());
        let eligible = Eligible { allowed, excluded };
        Query { vector: vector.into(), normalizes: user % 4 == 2, eligible, k }
    }));
    let found = search::top(&Vec::from_iter(blocks), &Vec::from_iter(&queries));
    for (query, found) in queries.iter().zip(found) {
        let hits = (0..).zip(items.chunks(dim)).filter(|(item, _)| query.eligible.contains(*item));
        let mut hits =
            Vec::from_iter(hits.map(|(item, vector)| Hit { item, score: query.score(vector) }));
        hits.sort_by(|a, b| b.score.total_cmp(&a.score));
        hits.truncate(k);
        assert_eq!(found, hits);
    }
}

#[test]
fn search_matches_brute_force_with_ties_and_exclusions() {
    // Small integers have exact products, and many ties.
    let vectors = |name: &str, rows: u64| {
        Vec::from_iter(probe(name, &[rows, 3], false).iter().map(|x| (x * 9.0).round()))
    };
    assert_matches_brute_force(&vectors("user", 131), &vectors("item", 40), 3, 5);
    assert_matches_brute_force(&vectors("user", 4), &vectors("item", 2100), 3, 300);
    assert_matches_brute_force(&vectors("user", 4), &vectors("item", 6), 3, 10);
    assert_matches_brute_force(&vectors("user", 4), &[], 3, 10);
}

#[test]
fn search_is_exact_where_eight_bits_cannot_tell_items_apart() {
    let users = probe("user", &[6, 19], false);
    let noise = probe("item", &[1030, 19], false);
    for (mean, spread) in [(0.0, 1.0), (1.0, 1e-3), (1.0, 0.0), (0.0, 0.0), (0.0, 1e-15)] {
        let items = Vec::from_iter(noise.iter().map(|x| mean + spread * x));
        assert_matches_brute_force(&users, &items, 19, 20);
    }
    assert_matches_brute_force(&vec![1.0; 4096], &vec![1.0; 20 * 4096], 4096, 3);
}

/// Returns the tiny job with the network of [`testing::towers`].
async fn model(directory: &std::path::Path, second: &str) -> Predictor {
    let mut job = TinyJob::new(&directory.join("checkpoints"));
    job.save(testing::ROWS, 0.1, false).await;
    let path = directory.join("model");
    let options = Options { graph: Some(testing::towers(second)), ..Options::default() };
    job.export(&path, options).await.expect("the export succeeds");
    Predictor::load(&path.to_string_lossy()).expect("the export loads")
}

/// Opens CSV files of users, items and pairs to exclude.
fn open(model: &Predictor, texts: [&str; 3]) -> Result<Recommender> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let [users, items, exclude] = [0, 1, 2].map(|at| {
        let path = directory.path().join(format!("{at}.csv"));
        std::fs::write(&path, texts[at]).expect("written");
        [path.to_string_lossy().into_owned()]
    });
    let sides = [&users, &items].map(|paths| Side { paths, id: None });
    Recommender::new(model, sides, &exclude, &FileSpec::default(), &|_| {})
}

const INTERACTIONS: &str = "user,tags\nalan,b\nada,a\nalan,b\n,c\n";
const SEPARATE: [&str; 3] = ["user\nada\nalan\n", "tags\nb\na\nc\n", INTERACTIONS];

#[tokio::test]
async fn interactions_and_separate_files_give_the_same_items() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let model = model(directory.path(), "in.user").await;
    for texts in [[INTERACTIONS; 3], SEPARATE] {
        let found = open(&model, texts).expect("a retrieval model");
        let id = |of: &Entities, at: u32| of.ids.as_string::<i32>().value(at as usize).to_owned();
        let top = found.top(0..2, 5, NonZeroUsize::MIN).into_iter().map(|pair| {
            format!(
                "{} {} {:.4}",
                id(&found.users, pair.user),
                id(&found.items, pair.item),
                pair.score
            )
        });
        // A user has the place of the last row.
        let expected = ["ada b 1.5476", "ada c 0.0000", "alan c 0.0000", "alan a -1.4524"];
        assert_eq!(Vec::from_iter(top), expected);
        assert!(
            found
                .warnings
                .iter()
                .any(|warning| warning.contains("1 of 3 keys of feature \"tags\""))
        );
    }
    let error = open(&model, [SEPARATE[0]; 3]).err().expect("no items").to_string();
    assert!(error.contains("\"tags\", but neither the users nor the items have it"), "{error}");
}

#[tokio::test]
async fn unknown_user_gets_the_items_by_their_popularity_column() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let model = model(directory.path(), "in.user").await;
    let items = "tags,popularity\na,99\nb,9\nc,10\na,\n";
    let found = open(&model, ["user\nstranger\n", items, INTERACTIONS]).expect("a retriever");
    let ids = found.items.ids.as_string::<i32>();
    let top = found.top(0..1, 5, NonZeroUsize::MIN);
    assert!(top.iter().map(|pair| ids.value(pair.item as usize)).eq(["c", "b", "a"]));
}

#[tokio::test]
async fn other_models_are_refused() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let entangled = model(directory.path(), "in.tags").await;
    for texts in [[INTERACTIONS; 3], SEPARATE] {
        let error = open(&entangled, texts).err().expect("refused").to_string();
        assert!(error.contains("both vectors depend on \"tags\""), "{error}");
    }
    let path = directory.path().join("ranker");
    testing::write_export(&path);
    let ranker = Predictor::load(&path.to_string_lossy()).expect("the export loads");
    let error = open(&ranker, SEPARATE).err().expect("refused").to_string();
    assert!(error.contains("not a retrieval model"), "{error}");
}

#[tokio::test]
async fn export_has_its_sides_and_an_older_one_gets_them() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let model = model(directory.path(), "in.user").await;
    let path = directory.path().join("model");
    let file = path.join("features.json");
    let mut features: serde_json::Map<_, _> =
        serde_json::from_slice(&std::fs::read(&file).expect("read")).expect("JSON");
    let stored = features.remove("signature").expect("a signature");
    assert_eq!(stored["sides"], json!({"user": "user", "tags": "item"}));
    assert_eq!(stored["ids"], json!({"user": "user", "item": "tags"}));
    std::fs::write(&file, json!(features).to_string()).expect("written");
    let older = Predictor::load(&path.to_string_lossy()).expect("the export loads");
    assert_eq!(older.signature(), model.signature());
}

/// Searches one slice in each of some indexes.
struct Holders(Vec<(u32, Index)>);

impl OtherSlices for Holders {
    fn start(&self, searches: Vec<Search>) -> BoxFuture<'static, Result<Vec<Vec<Hit>>>> {
        let mut all = vec![Vec::new(); searches.len()];
        for (slice, index) in &self.0 {
            let found = index.search_slices(&[*slice], searches.clone()).expect("a holder");
            all.iter_mut().zip(found).for_each(|(all, hits)| all.extend(hits));
        }
        Box::pin(std::future::ready(Ok(all)))
    }
}

#[tokio::test]
async fn slices_give_the_lists_of_one_index() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let model = Arc::new(model(directory.path(), "in.user").await);
    let mut text = String::from("tags,size\n");
    for item in 0..3500 {
        let name = match item {
            1500 => "a".into(),
            2500 => "b".into(),
            _ => item.to_string(),
        };
        text += &format!("{name},{}\n", item % 500);
    }
    let path = directory.path().join("items.csv");
    std::fs::write(&path, text).expect("written");
    let catalog = Catalog::read(&[path.to_string_lossy().into_owned()], Some("tags"));
    let catalog = Arc::new(catalog.expect("a catalog"));
    let member = |member: u32, holders: Vec<(u32, Index)>| {
        let placement = Placement::new(3, 1, member).expect("a placement");
        let share = Share { placement, others: Arc::new(Holders(holders)) };
        Index::in_group(model.clone(), catalog.clone(), None, share).expect("an index")
    };
    // Slice 2 answers twice, as after a slow call.
    let entry = member(0, [1, 2, 2].map(|slice| (slice, member(slice, Vec::new()))).into());
    assert!(entry.search_slices(&[1], Vec::new()).is_err());
    let whole = Index::new(model.clone(), catalog.clone(), None).expect("an index");
    let user = json!({"user": "ada", "price": null});
    for request in [
        json!({"user": user, "k": 3000}),
        json!({"user": user, "filter": "size = 0", "exclude": ["b", 2000]}),
        json!({"user": user, "candidates": ["a", 3400, 7, 2100], "filter": "size < 400"}),
        json!({"user": user, "candidates": []}),
        json!({"similar_to": "a"}),
    ] {
        let requests = [(Request::parse(request).expect("a request"), None)];
        let expected = whole.recommend(&requests).expect("a list");
        assert_eq!(entry.recommend(&requests).expect("a list"), expected);
    }
}
