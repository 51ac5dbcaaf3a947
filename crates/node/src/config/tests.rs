use std::io::Write as _;

use clap::ArgAction;
use serde::Deserialize;

use super::*;

#[derive(Clone, Debug, clap::Args, Serialize, Deserialize)]
#[serde(default)]
struct Example {
    /// Stable name
    #[arg(long)]
    name: String,
    /// Heartbeat interval
    #[arg(long)]
    heartbeat_ms: u64,
    /// Peer addresses
    #[arg(long, value_delimiter = ',')]
    peers: Vec<String>,
    /// Enable strict mode
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set)]
    strict: bool,
    #[command(flatten)]
    #[serde(flatten)]
    common: Common,
}

impl Default for Example {
    fn default() -> Self {
        let common = Common { listen: "127.0.0.1:7170".into(), ..Common::default() };
        Self { name: "none".into(), heartbeat_ms: 100, peers: vec![], strict: false, common }
    }
}

impl Options for Example {
    const METRICS: Option<fn(&Registry)> =
        Some(|registry| _ = registry.gauge_by("rows", "Rows", &["job", "table"]));

    fn problems(&self) -> Vec<Problem> {
        let mut problems = self.common.problems();
        if self.heartbeat_ms == 0 {
            problems.push(Problem::new("heartbeat_ms", "must not be 0"));
        }
        problems
    }
}

const PROGRAM: Program = Program { name: "example", about: "An example" };

fn file(text: &str) -> tempfile::NamedTempFile {
    let mut file = tempfile::NamedTempFile::new().expect("temporary file");
    file.write_all(text.as_bytes()).expect("write");
    file
}

fn outcome(args: &[&str], environment: &[(&str, &str)]) -> Result<Outcome<Example>, Error> {
    let args = std::iter::once("example").chain(args.iter().copied()).map(OsString::from);
    parse(PROGRAM, args, |name| {
        environment.iter().find(|(key, _)| *key == name).map(|(_, value)| value.into())
    })
}

fn options(args: &[&str], environment: &[(&str, &str)]) -> Example {
    match outcome(args, environment).expect("valid") {
        Outcome::Run(options) => options,
        Outcome::Dump(_) => panic!("unexpected config dump"),
    }
}

fn errors(args: &[&str], environment: &[(&str, &str)]) -> String {
    outcome(args, environment).expect_err("invalid").to_string()
}

#[test]
fn each_layer_overrides_the_previous_one() {
    let file = file("name = \"file\"\nheartbeat_ms = 1\nlog_level = \"warn\"\nstrict = true\n");
    let path = file.path().to_str().expect("UTF-8");
    let environment = [
        ("DOWNPOUR_HEARTBEAT_MS", "2"),
        ("DOWNPOUR_PEERS", "a,b"),
        ("DOWNPOUR_LOG_LEVEL", "debug"),
    ];
    let parsed = options(&["--config", path, "--log-level", "error"], &environment);
    assert_eq!((parsed.name.as_str(), parsed.heartbeat_ms, parsed.strict), ("file", 2, true));
    assert_eq!(parsed.peers, ["a", "b"]);
    assert_eq!(parsed.common.log_level, "error");
    assert_eq!(
        parsed.common.listen, "127.0.0.1:7170",
        "the binary's default applies if the file does not set the key"
    );
}

#[test]
fn bool_can_be_enabled_and_disabled_in_each_layer() {
    let file = file("strict = true");
    let path = file.path().to_str().expect("UTF-8");
    assert!(options(&["--strict"], &[]).strict);
    assert!(options(&[], &[("DOWNPOUR_STRICT", "true")]).strict);
    assert!(!options(&["--strict=false"], &[("DOWNPOUR_CONFIG", path)]).strict);
}

#[test]
fn file_errors_name_the_file_and_field() {
    let file = file("heartbeat_ms = \"often\"\nlisten = 7\nlisen = \"x\"\n");
    let path = file.path().to_str().expect("UTF-8");
    let text = errors(&["--config", path], &[]);
    assert_eq!(text.lines().count(), 3, "{text}");
    for part in [path, "heartbeat_ms: invalid type", "listen: invalid type", "unknown option lisen"]
    {
        assert!(text.contains(part), "{part} in {text}");
    }
    let text = errors(&["--config", "/nowhere.toml"], &[]);
    assert!(text.starts_with("file /nowhere.toml: No such file"), "{text}");
}

#[test]
fn errors_name_the_variable_or_flag() {
    let text = errors(&[], &[("DOWNPOUR_HEARTBEAT_MS", "often")]);
    assert!(
        text.starts_with("environment variable DOWNPOUR_HEARTBEAT_MS: invalid value 'often'"),
        "{text}"
    );
    let text = errors(&["--heartbeat-ms", "often"], &[]);
    assert!(text.contains("--heartbeat-ms"), "{text}");
}

#[test]
fn validation_returns_every_problem_with_its_source() {
    let text = errors(
        &["--heartbeat-ms", "0"],
        &[("DOWNPOUR_LISTEN", "nonsense"), ("DOWNPOUR_HTTP", "h:70000")],
    );
    assert_eq!(text.lines().count(), 3, "{text}");
    assert!(
        text.contains(
            "listen must be host:port, not \"nonsense\" (environment variable DOWNPOUR_LISTEN;"
        ),
        "{text}"
    );
    assert!(text.contains("heartbeat_ms must not be 0 (flag --heartbeat-ms;"), "{text}");
}

#[test]
fn otlp_endpoint_must_be_a_url() {
    let text = errors(&["--otlp-endpoint", "collector:4317"], &[]);
    assert!(text.contains("otlp_endpoint must start with http://"), "{text}");
    let parsed = options(&["--otlp-endpoint", "http://127.0.0.1:4317"], &[]);
    assert_eq!(parsed.common.otlp_endpoint.as_deref(), Some("http://127.0.0.1:4317"));
}

#[test]
fn dumped_config_round_trips() {
    let Outcome::Dump(text) =
        outcome(&["--dump-config", "--peers", "a,b", "--http", "127.0.0.1:1"], &[]).expect("valid")
    else {
        panic!("expected a config dump");
    };
    let file = file(&text);
    let parsed = options(&["--config", file.path().to_str().expect("UTF-8")], &[]);
    assert_eq!(toml::to_string(&table(&parsed)).expect("TOML"), text);
    assert_eq!(parsed.peers, ["a", "b"]);
    assert_eq!(parsed.common.http.as_deref(), Some("127.0.0.1:1"));
}

#[test]
fn help_shows_variable_and_default() {
    let help = outcome(&["--help"], &[]).expect_err("help").to_string();
    assert!(
        help.contains("[env: DOWNPOUR_HEARTBEAT_MS]") && help.contains("[default: 100]"),
        "{help}"
    );
}

#[test]
fn empty_variable_is_treated_as_unset() {
    assert_eq!(options(&[], &[("DOWNPOUR_HTTP", "")]).common.http, None);
}

#[test]
fn addresses_are_host_and_port() {
    for good in ["127.0.0.1:7070", "ps-0.ps:7170", "[::1]:80"] {
        assert_eq!(check_host_port("listen", good), None, "{good}");
    }
    for bad in ["", ":80", "host", "host:", "host:x", "http://host:80", "::1:80", "host:65536"] {
        assert!(check_host_port("listen", bad).is_some(), "{bad}");
    }
}

#[test]
fn dump_metrics_needs_no_valid_options_and_no_series() {
    let dump = outcome(&["--dump-metrics", "--heartbeat-ms=0"], &[]);
    assert!(matches!(dump, Ok(Outcome::Dump(text)) if text == "rows\tgauge\tjob, table\tRows\n"));
}
