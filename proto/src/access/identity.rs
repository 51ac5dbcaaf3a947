//! Reads the name, the role and the job limits from a certificate.

use std::fmt;
use std::str::FromStr;
use std::time::SystemTime;

use x509_cert::Certificate;
use x509_cert::der::Decode as _;
use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::{DirectoryString, GeneralName};

/// The prefix of a URI SAN that names the role.
pub const ROLE_URI: &str = "downpour://role/";
/// The prefix of a URI SAN that names a job.
pub const JOB_URI: &str = "downpour://job/";
/// The prefix of an organizational unit that names a job.
const JOB_UNIT: &str = "job:";
const ORGANIZATIONAL_UNIT: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.11");
/// Maximum length of a name, in bytes, as for a common name in RFC 5280.
const NAME_BYTES_MAX: usize = 64;

/// What the holder of a certificate is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A member of the coordinator group.
    Coordinator,
    /// A parameter server.
    Server,
    /// A process that trains.
    Worker,
    /// A person or program that manages the cluster.
    Operator,
    /// A person or program that inspects the cluster and evaluates models.
    Reader,
}

impl Role {
    /// All roles.
    pub const ALL: [Role; 5] =
        [Role::Coordinator, Role::Server, Role::Worker, Role::Operator, Role::Reader];

    /// Returns the name of the role in certificates.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Role::Coordinator => "coordinator",
            Role::Server => "server",
            Role::Worker => "worker",
            Role::Operator => "operator",
            Role::Reader => "reader",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Role {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let role = Role::ALL.into_iter().find(|role| role.name() == name);
        role.ok_or_else(|| {
            format!("the role {name:?} is not one of {}", Role::ALL.map(Role::name).join(", "))
        })
    }
}

/// What a certificate says about its holder. Displayed as `ROLE:NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The common name, or the serial number if there is none.
    pub name: String,
    /// The role.
    pub role: Role,
    /// The jobs that the holder is limited to, or none for all jobs. A final `*` matches any text.
    pub jobs: Vec<String>,
    /// When the certificate expires.
    pub expires: SystemTime,
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.role, self.name)
    }
}

impl Identity {
    /// Parses a DER certificate. Does not verify it.
    ///
    /// # Errors
    /// Fails unless the certificate has exactly one role, and job limits only as a worker or
    /// reader.
    pub fn from_certificate(der: &[u8]) -> Result<Identity, String> {
        let malformed = |error: x509_cert::der::Error| format!("it is malformed: {error}");
        let certificate = Certificate::from_der(der).map_err(malformed)?;
        let certificate = certificate.tbs_certificate();
        let mut roles = Vec::new();
        let mut jobs = Vec::new();
        for unit in certificate.subject().iter().filter(|part| part.oid == ORGANIZATIONAL_UNIT) {
            let unit = String::from(DirectoryString::try_from(&unit.value).map_err(malformed)?);
            roles.extend(unit.parse::<Role>().ok());
            jobs.extend(unit.strip_prefix(JOB_UNIT).map(str::to_owned));
        }
        let names = certificate.get_extension::<SubjectAltName>().map_err(malformed)?;
        for name in names.into_iter().flat_map(|(_, names)| names.0) {
            let GeneralName::UniformResourceIdentifier(uri) = name else { continue };
            let uri = uri.as_str();
            if let Some(role) = uri.strip_prefix(ROLE_URI) {
                roles.push(role.parse()?);
            } else if let Some(job) = uri.strip_prefix(JOB_URI) {
                jobs.push(job.to_owned());
            } else if uri.starts_with("downpour:") {
                // A misspelled limit must not result in access to all jobs.
                return Err(format!("its URI {uri:?} is not {ROLE_URI}ROLE or {JOB_URI}NAME"));
            }
        }
        roles.dedup();
        let role = match roles[..] {
            [role] => role,
            [] => return Err(format!("it has no role; add OU=ROLE or the URI {ROLE_URI}ROLE")),
            _ => return Err("it has several roles; issue one certificate for each".into()),
        };
        if !jobs.is_empty() && !matches!(role, Role::Worker | Role::Reader) {
            return Err("only a worker or a reader can be limited to jobs".into());
        }
        let name = certificate.subject().common_name().map_err(malformed)?;
        let name = name.map_or_else(|| certificate.serial_number().to_string(), String::from);
        let mut name = name.replace(char::is_control, "?");
        name.truncate(name.floor_char_boundary(NAME_BYTES_MAX));
        let expires = certificate.validity().not_after.to_system_time();
        Ok(Identity { name, role, jobs, expires })
    }

    pub(super) fn may_access(&self, job: &str) -> bool {
        let matches = |pattern: &String| match pattern.strip_suffix('*') {
            Some(prefix) => job.starts_with(prefix),
            None => job == pattern,
        };
        self.jobs.is_empty() || self.jobs.iter().any(matches)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_limits_match_only_names_and_prefixes() {
        let name = String::new();
        let jobs = vec!["ctr".into(), "search-*".into()];
        let identity = Identity { name, role: Role::Worker, jobs, expires: SystemTime::now() };
        for job in ["ctr", "search-", "search-7"] {
            assert!(identity.may_access(job), "{job}");
        }
        for job in ["", "ctr2", "ctr/a", "search", "a.ctr", "evaluate-1f-2", "evaluate-1f-2.ctr"] {
            assert!(!identity.may_access(job), "{job}");
        }
    }
}
