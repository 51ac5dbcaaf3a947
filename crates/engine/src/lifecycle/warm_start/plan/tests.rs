use downpour_features::Schema;
use downpour_model::{BuiltIn, Network, Options};

use super::*;

const SCHEMA: &str = "dim = 1\n[[key]]\ncolumns = ['a', 'b']\n[[number]]\ncolumn = 'x'\n\
    [[number]]\ncolumn = 'z'\n[[label]]\ncolumn = 'click'\n[[label]]\ncolumn = 'buy'";
const SWAP_LABELS: (&str, &str) =
    ("'click'\n[[label]]\ncolumn = 'buy'", "'buy'\n[[label]]\ncolumn = 'click'");

type Fixture = (ModelSpec, BTreeMap<String, VariableShape>);

/// Returns a model with the variables of DeepFM. The schema's `dim` must be 1.
fn model(name: &str, schema: &str, hidden: &[u64]) -> Fixture {
    let schema = Schema::parse(schema).unwrap();
    let numbers = schema.numbers().len() as u64;
    let labels = schema.labels().len() as u64;
    let row = VariableShape::Table(if name == "lr" { 1 } else { 2 });
    let tables = schema.features().iter().map(|feature| (feature.table.clone(), row.clone()));
    let mut variables = BTreeMap::from_iter(tables);
    variables.insert("net/numbers".into(), VariableShape::Dense(vec![numbers, labels]));
    let mut width = schema.features().len() as u64 + numbers;
    for (index, &next) in hidden.iter().chain([&labels]).enumerate() {
        let layer = format!("net/deep.{index}");
        variables.insert(format!("{layer}.weight"), VariableShape::Dense(vec![next, width]));
        variables.insert(format!("{layer}.bias"), VariableShape::Dense(vec![next]));
        width = next;
    }
    let network = match Kind::named(name) {
        Ok(kind) => Network::BuiltIn(BuiltIn { kind, options: Options::default(), check: None }),
        Err(_) => Network::Custom(name.into()),
    };
    (ModelSpec::new(Some(network), Some(schema)), variables)
}

fn plan(warm_start: &WarmStart, old: &Fixture, new: &Fixture) -> std::result::Result<Plan, String> {
    let [was, is] = Resolved::pair(&old.0, &new.0);
    let old = Model { spec: &old.0, inputs: was, variables: &old.1 };
    Plan::between(warm_start, &old, &Model { spec: &new.0, inputs: is, variables: &new.1 })
}

fn fresh(plan: &Plan) -> String {
    Vec::from_iter(plan.fresh.keys().map(|name| name.trim_start_matches("net/"))).join(" ")
}

#[test]
fn weights_of_changed_inputs_and_labels_start_fresh() {
    let inputs = "deep.0.weight numbers";
    let outputs = "deep.1.bias deep.1.weight numbers";
    let current = model("deepfm", SCHEMA, &[3]);
    for ((old, new), expected, reason) in [
        (("'buy'", "'buy'\nloss_weight = 2"), "", ""),
        (SWAP_LABELS, outputs, "the order of the labels"),
        (("'buy'", "'like'"), outputs, "label `like` is new"),
        (("'buy'", "'buy'\nobjective = 'regression'"), outputs, "`objective` was"),
        (("'x'", "'x'\nmean = 2"), inputs, "in number `x`, `mean` was 0.0 and is 2.0"),
        (("'x'", "'x'\ntransform = 'log'"), inputs, "in number `x`"),
        (("'a', 'b'", "'b', 'a'"), "deep.0.weight", "the order of the features"),
        (("'b']", "'b']\npool = 'mean'"), "deep.0.weight", "`pool` was"),
    ] {
        let target = model("deepfm", &SCHEMA.replace(old, new), &[3]);
        let plan = plan(&WarmStart::default(), &current, &target).unwrap();
        assert_eq!(fresh(&plan), expected, "{new}");
        assert!(plan.fresh.values().all(|message| message.contains(reason)), "{:?}", plan.fresh);
    }
}

#[test]
fn overlap_matches_inputs_and_labels_by_meaning() {
    let overlap = WarmStart { overlap: true, ..WarmStart::default() };
    let source = model("deepfm", SCHEMA, &[1]);
    let schema = SCHEMA.replace(SWAP_LABELS.0, SWAP_LABELS.1).replace("'a', 'b'", "'b', 'c', 'a'");
    let target = model("deepfm", &schema.replace("'x'", "'x'\nstd = 2"), &[2]);
    let taken = plan(&overlap, &source, &target).unwrap().taken;
    let copied = |name: &str, len: usize| {
        let mut values = vec![0.0; len];
        taken[name].copy(&[1.0, 2.0, 3.0, 4.0], &mut values);
        values
    };
    assert_eq!(copied("net/deep.0.weight", 10), [2., 0., 1., 0., 4., 0., 0., 0., 0., 0.]);
    assert_eq!(copied("net/deep.1.weight", 4), [2., 0., 1., 0.]);
    assert_eq!(copied("net/deep.1.bias", 2), [2., 1.]);
    assert_eq!(copied("net/numbers", 4), [0., 0., 4., 3.]);

    // The old output layer has the name and shape of the new hidden layer.
    let deeper = plan(&overlap, &source, &model("deepfm", SCHEMA, &[1, 2])).unwrap();
    assert_eq!(fresh(&deeper), "deep.1.bias deep.1.weight deep.2.bias deep.2.weight");
}

#[test]
fn weights_that_may_have_another_meaning_must_be_selected() {
    let all = WarmStart { variables: vec!["*".into()], ..WarmStart::default() };
    let script = |schema: &str| model("script", schema, &[]);
    let source = script(SCHEMA);
    let swapped = script(&SCHEMA.replace("'a', 'b'", "'b', 'a'"));
    assert_eq!(fresh(&plan(&WarmStart::default(), &source, &source).unwrap()), "");
    let default = plan(&WarmStart::default(), &source, &swapped).unwrap();
    assert_eq!(fresh(&default), "deep.0.bias deep.0.weight numbers");
    assert_eq!(fresh(&plan(&all, &source, &swapped).unwrap()), "");

    let linear = model("lr", SCHEMA, &[]);
    let relabeled = model("lr", &SCHEMA.replace("click", "view").replace("buy", "like"), &[]);
    let error = plan(&WarmStart::default(), &linear, &relabeled).unwrap_err();
    assert!(error.starts_with("no variable can be taken (`a`: labels `view`"), "{error}");
    let error = plan(&all, &linear, &model("deepfm", SCHEMA, &[])).unwrap_err();
    assert!(error.contains("`lr` has linear weights but no embeddings"), "{error}");
}

#[test]
fn only_settings_that_change_keys_are_refused() {
    const SCHEMA: &str = "dim = 4\n[[key]]\ncolumn = 'a'\ntable = 't'\n[[bucket]]\ncolumn = 'x'\n\
        boundaries = [1]\n[[cross]]\ncolumns = ['a', 'x_bucket']\nname = 'ax'";
    let spec = |text: &str| ModelSpec { schema: Schema::parse(text).ok(), ..ModelSpec::default() };
    for (table, old, new, expected) in [
        ("t", "'t'", "'t'\nsalt = 'v2'", Some(r#"`salt` was "t" and is "v2""#)),
        ("t", "'t'", "'t'\nraw = true", Some("`raw` was unset and is true")),
        ("t", "'t'", "'t'\nname = 'b'\nsalt = 'v2'", Some("`salt`")),
        ("x_bucket", "[1]", "[2]", Some("`boundaries` was [1.0] and is [2.0]")),
        ("ax", "[1]", "[2]", Some("`columns`")),
        ("ax", "'a', 'x_bucket'", "'x_bucket', 'a'", Some("`columns`")),
        ("t", "[1]", "[2]", None),
        ("t", "'t'", "'t'\nname = 'b'\npool = 'mean'", None),
        ("t", "'t'", "'t'\n[[key]]\ncolumn = 'c'\ntable = 't'\nsalt = 'c'", None),
    ] {
        let [was, is] = Resolved::pair(&spec(SCHEMA), &spec(&SCHEMA.replace(old, new)));
        let found = was.changed_keys(table, &is);
        assert_eq!(found.is_some(), expected.is_some(), "{new}");
        assert!(found.unwrap_or_default().contains(expected.unwrap_or_default()), "{new}");
    }
}
