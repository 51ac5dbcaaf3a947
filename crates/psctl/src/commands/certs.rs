//! `psctl certs`

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use anyhow::ensure;
use downpour_core::model::spec::check_name;
use downpour_local::certs::{self, Authority, CA_LIFETIME};
use downpour_proto::access::{Identity, Role};
use serde::Serialize;

use crate::output::{self, Format, Row};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Create a development CA and one certificate for each role
    #[command(after_help = "\
Examples:
  psctl certs init certs
  psctl status --tls-dir certs/operator

Writes the CA to DIR/ca, and ca.crt, tls.crt and tls.key to DIR/ROLE. Give each process only the directory of its \
role. Anyone who has DIR/ca/ca.key can issue certificates, so keep it private.")]
    Init(Args),
    /// Issue a certificate for one person, team or job
    #[command(after_help = "\
Examples:
  psctl certs issue certs --role operator --name alice
  psctl certs issue certs --role worker --name ads --job ctr --job 'ads-*'")]
    Issue {
        /// Role: coordinator, server, worker, operator or reader
        #[arg(long)]
        role: Role,
        /// Name in the event log, and of the new subdirectory
        #[arg(long, value_parser = name)]
        name: String,
        /// Limit a worker or reader to this job, or to a prefix that ends with *; can be repeated
        #[arg(long = "job", value_name = "NAME", value_parser = job)]
        jobs: Vec<String>,
        #[command(flatten)]
        args: Args,
    },
    /// Replace all keys and certificates, keeping the CA; running processes reload them
    #[command(after_help = "Examples:\n  psctl certs renew certs --valid 90d")]
    Renew(Args),
    /// Show the certificates and when they expire
    #[command(after_help = "Examples:\n  psctl certs list certs -o json")]
    List {
        /// Directory of the CA
        dir: PathBuf,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Directory of the CA
    dir: PathBuf,
    /// Lifetime of the certificates
    #[arg(long, value_name = "TIME", default_value = "365d", value_parser = lifetime)]
    valid: Duration,
}

fn lifetime(text: &str) -> Result<Duration, String> {
    let valid = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    let fits = (Duration::from_secs(1)..=CA_LIFETIME).contains(&valid);
    fits.then_some(valid).ok_or_else(|| "must be from 1s to 3650d, the lifetime of the CA".into())
}

fn name(text: &str) -> Result<String, &'static str> {
    let allowed = |letter: char| letter.is_ascii_alphanumeric() || "._-@".contains(letter);
    let valid = (1..=64).contains(&text.len()) && text.chars().all(allowed);
    let valid = (valid && !text.starts_with('.')).then(|| text.to_owned());
    valid.ok_or("must have 1 to 64 of the characters A-Z a-z 0-9 . _ - @ and not start with a dot")
}

fn job(text: &str) -> Result<String, String> {
    let checked = check_name("job", text.strip_suffix('*').unwrap_or(text));
    checked.map(|()| text.to_owned()).map_err(|error| error.to_string())
}

#[derive(Serialize)]
struct Certificate {
    dir: PathBuf,
    name: String,
    role: &'static str,
    /// Empty for all jobs.
    jobs: Vec<String>,
    /// RFC 3339.
    expires: String,
}

impl Row for Certificate {
    const TITLES: &'static [&'static str] = &["DIRECTORY", "NAME", "ROLE", "JOBS", "EXPIRES"];
    fn cells(&self) -> Vec<String> {
        let Certificate { dir, name, role, jobs, expires } = self;
        let jobs = if jobs.is_empty() { "all".into() } else { jobs.join(",") };
        vec![dir.display().to_string(), name.clone(), role.to_string(), jobs, expires.clone()]
    }
}

impl Command {
    pub(crate) fn run(self, format: Format) -> anyhow::Result<()> {
        let (dir, only) = match self {
            Command::Init(Args { dir, valid }) => {
                Authority::init(&dir, valid)?;
                (dir, None)
            }
            Command::Issue { role, name, jobs, args: Args { dir, valid } } => {
                let authority = Authority::open(&dir)?;
                let target = dir.join(&name);
                ensure!(
                    !target.exists(),
                    "{} already exists; use another --name",
                    target.display()
                );
                let expires = SystemTime::now() + valid;
                authority.issue(&name, &Identity { name: name.clone(), role, jobs, expires })?;
                (dir, Some(name))
            }
            Command::Renew(Args { dir, valid }) => {
                Authority::open(&dir)?.renew(valid)?;
                (dir, None)
            }
            Command::List { dir } => (dir, None),
        };
        let mut issued = certs::list(&dir)?;
        issued.retain(|(name, _)| only.as_ref().is_none_or(|only| only == name));
        let rows = issued.into_iter().map(|(subdirectory, identity)| Certificate {
            dir: dir.join(subdirectory),
            name: identity.name,
            role: identity.role.name(),
            jobs: identity.jobs,
            expires: humantime::format_rfc3339_seconds(identity.expires).to_string(),
        });
        output::list(format, &rows.collect::<Vec<_>>())
    }
}
