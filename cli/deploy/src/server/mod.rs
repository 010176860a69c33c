//! Code shared by the commands that run servers: settings and identities.

pub mod bootstrap;
pub mod bootstrap_marker;
pub mod config_dir;
pub mod dashboard;
pub mod enrolment;
pub mod metrics;

pub use quarry_command::context::runtime::{readiness::announce, service::Stopped};

use anyhow::Result;
use quarry_command::context::runtime::{readiness, service};
use quarry_common::config::ConfigFile;
use quarry_common::identity::{Identity, Role};
use quarry_common::{Code, Error};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use toml::Value;

/// The keys of a metaserver's configuration file.
pub const METASERVER_KEYS: &[&str] = &[
    "identity",
    "authority",
    "seed",
    "listen",
    "advertise",
    "dir",
    "metaservers",
    "cache_mib",
    "write_buffer_mib",
    "compaction_threads",
    "doom_grace_seconds",
    "out_after_seconds",
    "session_lease_seconds",
    "down_after_seconds",
    "flap_wait_seconds",
    "audit_log",
    "audit_log_max_mib",
    "audit_log_keep",
    "heartbeat_interval_ms",
    "election_timeout_ms",
    "commit_protocol",
    "archive_log",
    "staging_rate_mib",
    "registrations_mib",
    "dashboard_listen",
    "dashboard_url",
    "dashboard_cert",
    "dashboard_key",
    "metrics_listen",
];

/// How long systemd waits for a server that is not ready. A missing quorum must not block the boot, and systemd must not
/// kill a server that the quorum needs.
const START_UP_GRACE: Duration = Duration::from_secs(30);

/// Runs a server to completion on its own runtime.
///
/// # Errors
/// Returns the error of `body`.
pub fn run(body: impl AsyncFnOnce(Stopped) -> Result<()>) -> Result<()> {
    service::run(async move |stopped: Stopped| {
        quarry_common::task::spawn(async {
            tokio::time::sleep(START_UP_GRACE).await;
            readiness::release_dependents();
        });
        body(stopped).await
    })
}

/// Returns a path from a flag, or else from the file.
///
/// # Errors
/// `Configuration` if the file's value is not a string.
pub fn path(file: &mut ConfigFile, key: &str, flag: &Option<PathBuf>) -> Result<Option<PathBuf>> {
    let in_file = file.take_path(key)?;
    Ok(flag.clone().or(in_file))
}

/// Parses `ID=HOST:PORT`.
///
/// # Errors
/// A message for clap.
pub fn parse_metaserver(text: &str) -> Result<(u32, String), String> {
    let parts = text.split_once('=');
    let parsed = parts.and_then(|(id, address)| Some((id.parse().ok()?, address.to_owned())));
    parsed.ok_or_else(|| {
        format!("invalid metaserver '{text}': expected ID=HOST:PORT, such as 1=host:7410")
    })
}

/// Overrides the file's metaservers with those from flags, if there are any.
pub fn set_metaservers(file: &mut ConfigFile, metaservers: &[(u32, String)]) {
    let known = metaservers.iter().map(|(id, address)| {
        Value::Array(vec![
            Value::Integer(i64::from(*id)),
            Value::String(address.clone()),
        ])
    });
    let known: Vec<Value> = known.collect();
    file.set("metaservers", (!known.is_empty()).then_some(known));
}

/// Unwraps the value of a required key.
///
/// # Errors
/// `Configuration`, naming the key and the file.
pub fn needed<T>(file: &ConfigFile, key: &str, value: Option<T>) -> Result<T> {
    Ok(value.ok_or_else(|| file.wrong(&format!("the key '{key}' is missing")))?)
}

/// Converts a path to a TOML string.
///
/// # Errors
/// `Configuration` if the path is not UTF-8, which TOML cannot represent.
pub fn text(path: &Path) -> Result<String> {
    match path.to_str() {
        Some(text) => Ok(text.to_owned()),
        None => {
            let text = format!(
                "invalid path {}: server paths must be valid UTF-8",
                path.display()
            );
            Err(Error::new(Code::Configuration, text).into())
        }
    }
}

/// Loads a server's identity without checking its name or validity.
///
/// # Errors
/// The file is unreadable or invalid.
pub fn load_identity(path: &Path) -> Result<Arc<Identity>> {
    Ok(Arc::new(Identity::load(path)?))
}

/// Loads a server's identity and checks it before startup.
///
/// # Errors
/// As [`load_identity`], or the certificate is not currently valid or is for another role. A metaserver's may have
/// expired, because it renews its own when it starts.
pub fn load_valid_identity(path: &Path, role: Role) -> Result<Arc<Identity>> {
    let identity = load_identity(path)?;
    let name = identity.name();
    let valid_at = match role {
        Role::Metaserver => SystemTime::now().min(identity.credential().not_after),
        _ => SystemTime::now(),
    };
    let fits = if name.role == role {
        identity.check_valid(valid_at)
    } else {
        let text = format!(
            "{name} is the identity of a {}, not of a {role}: use the one that 'quarry \
                 cluster init' generated for this server",
            name.role
        );
        Err(Error::new(Code::Configuration, text))
    };
    fits.map_err(|error| error.context(format_args!("identity file {}", path.display())))?;
    Ok(identity)
}
