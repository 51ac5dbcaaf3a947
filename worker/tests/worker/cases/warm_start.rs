//! Cases for warm starts and imports.

use std::collections::BTreeMap;

use downpour::engine::{self, CancellationToken};
use downpour_features::Salt;

use super::{Case, assert_contains};

const TRAIN: &str = "downpour-worker train --config run.toml --epochs 1";
const INIT: &str = "downpour-worker init --config run.toml";

/// The bits of each row, with any optimizer state, by variable and key.
type Rows = BTreeMap<String, BTreeMap<u64, Vec<u32>>>;

pub(super) fn rows(case: &Case, source: &str) -> Rows {
    let coordinators = case.cluster().processes.coordinator_addresses();
    let cluster = engine::Cluster::connect(&coordinators, CancellationToken::new()).unwrap();
    let mut rows = Rows::new();
    let add = |name: &str, piece: engine::Piece| {
        let bits = piece.values.chunks(piece.values.len() / piece.keys.len());
        let bits = bits.map(|row| row.iter().map(|value| value.to_bits()).collect());
        rows.entry(name.into()).or_default().extend(piece.keys.iter().copied().zip(bits));
        Ok(())
    };
    cluster.saved_model(source).unwrap().read(|_| true, add).unwrap();
    rows
}

fn jobs(case: &Case) -> usize {
    case.ok("psctl job list -o json").json().as_array().unwrap().len()
}

#[test]
#[ignore = "slow"]
fn add_feature_takes_rows_bit_for_bit_from_every_source() {
    let case = Case::start("add-feature");
    // The last checkpoint is incremental, and has only some of the rows.
    case.write("part.csv", &Vec::from_iter(case.read("day1.csv").lines().take(6)).join("\n"));
    case.ok(&format!("{TRAIN} --train day1.csv --checkpoints file://$PWD/ckpt"));
    case.ok(&format!("{TRAIN} --train part.csv --checkpoints file://$PWD/ckpt"));
    case.ok("psctl export add-feature --from file://$PWD/ckpt --to export");
    let old = rows(&case, "add-feature");
    assert_eq!(old["user"].len() + old["item"].len(), 35);
    for (job, source) in [
        ("a", "add-feature"),
        ("b", "file://$PWD/ckpt/add-feature"),
        ("c", "ckpt"),
        ("d", "export"),
    ] {
        let log = case.ok(&format!(
            "{INIT} --job {job} --set job.shards=3 --schema added.toml --set \
             job.warm_start={source}"
        ));
        assert_contains(&log.stderr, "took 20 rows of `user`");
        assert_contains(&log.stderr, "`site` starts fresh");
        assert_contains(&log.stderr, "`net/deep.0.weight` starts fresh");
        let new = rows(&case, job);
        assert!(!new.contains_key("site"));
        for (name, weights) in [("user", 5), ("item", 5), ("net/deep.1.weight", 8)] {
            let mut expected = old[name].clone();
            if source == "export" {
                expected.values_mut().for_each(|row| row[weights..].fill(0));
            }
            assert_eq!(new[name], expected, "{name} from {source}");
        }
    }

    let log = case.ok(&format!(
        "{INIT} --job wide --schema added.toml --set model.hidden=[12] job.warm_start=add-feature \
         job.warm_start_overlap=true"
    ));
    assert_contains(&log.stderr, "the overlapping part of `net/deep.0.weight`");
    let old_layer = &old["net/deep.0.weight"][&0];
    let new_layer = &rows(&case, "wide")["net/deep.0.weight"][&0];
    assert_eq!((&new_layer[14..22], &new_layer[26..28]), (&old_layer[10..18], &old_layer[18..20]));
    case.ok(&format!(
        "{INIT} --job dim8 --schema dim8.toml --set job.warm_start=add-feature \
         job.warm_start_overlap=true"
    ));
    let wider = rows(&case, "dim8");
    assert!(old["item"].iter().all(|(key, row)| wider["item"][key][..5] == row[..5]));
}

#[test]
#[ignore = "slow"]
fn refused_warm_start_creates_no_job() {
    let case = Case::start("add-feature");
    case.ok(&format!("{TRAIN} --train day1.csv"));
    let before = rows(&case, "add-feature");
    case.write("salted.toml", &case.read("schema.toml").replace("[[key]]", "[[key]]\nsalt = 'v2'"));
    for (flags, expected) in [
        ("--job new --set job.warm_start_variables=['usr']", "`usr` matches none"),
        (
            "--job new --schema added.toml --set job.warm_start_variables=['site']",
            "the source does not have it",
        ),
        (
            "--job new --schema dim8.toml --set job.warm_start_variables=['item']",
            "`dim` was 4 and is 8",
        ),
        ("--job new --schema salted.toml", r#"`salt` was "item" and is "v2""#),
        ("--schema added.toml", "already has weights"),
        ("--schema added.toml --fresh", "cannot be warm-started from itself"),
    ] {
        assert_contains(
            &case.refused(&format!(
                "{TRAIN} --train day2.csv --set job.warm_start=add-feature {flags}"
            )),
            expected,
        );
    }
    assert_contains(
        &case.refused(&format!("{INIT} --fresh --set job.warm_start=typo")),
        "is not a job",
    );
    assert_eq!((jobs(&case), rows(&case, "add-feature")), (1, before));
}

#[test]
#[ignore = "slow"]
fn warm_start_under_the_same_name_happens_once() {
    let case = Case::start("add-feature");
    let saved = "--checkpoints file://$PWD/ckpt";
    case.ok(&format!("{TRAIN} {saved} --train day1.csv"));
    let warm = format!(
        "{saved} --train day2.csv --schema added.toml --set job.warm_start=ckpt/add-feature"
    );
    assert_contains(&case.refused(&format!("{TRAIN} {warm}")), "add --fresh");
    assert_contains(&case.ok(&format!("{TRAIN} {warm} --fresh")).stderr, "took 15 rows of `item`");
    let trained = rows(&case, "add-feature");
    case.ok("psctl job delete add-feature --yes");
    let log = case.ok(&format!("{TRAIN} {warm}")).stderr;
    assert_contains(&log, "has finished its warm start");
    assert!(!log.contains("warm start: took"), "{log}");
    assert_eq!(rows(&case, "add-feature"), trained);
}

#[test]
fn pretrained_vectors_are_imported_and_stay_frozen() {
    let case = Case::start("pretrained-vectors");
    let import = "psctl table import pretrained-vectors item --from";
    assert_contains(&case.refused(&format!("{import} items.csv")), "downpour-worker init");
    let flags = "--train train.parquet --checkpoints file://$PWD/ckpt";
    case.ok(&format!("{INIT} {flags}"));
    case.write("bad.csv", &(case.read("items.csv") + "i4,1,1,1,1\n"));
    assert_contains(
        &case.refused(&format!("{import} bad.csv --freeze")),
        "bad.csv: row 17: duplicate ID",
    );
    assert!(!rows(&case, "pretrained-vectors").contains_key("item"));

    let imported = case.ok(&format!("{import} items.csv --freeze -o json")).json();
    assert_eq!((&imported["rows"], &imported["frozen"]), (&15.into(), &true.into()));
    case.ok("psctl job delete pretrained-vectors --yes");
    assert_contains(&case.ok(&format!("{TRAIN} {flags}")).stderr, "samples=50");
    case.ok("psctl export pretrained-vectors --take --from file://$PWD/ckpt --to export");
    let exported = rows(&case, case.path("export").to_str().unwrap());
    let i4 = &exported["item"][&Salt::new("item").key(b"i4")];
    assert_eq!(i4[1..], [0.5f32, 0.5, -0.25, 1.0].map(f32::to_bits));
    assert_eq!(exported["net/numbers"][&0].len(), 4);
    assert!(!exported["user"].is_empty());
}
