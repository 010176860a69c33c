//! Runs one backup job in a process of its own.

use super::confinement;
use crate::serve::ShardService;
use quarry_common::identity::PeerName;
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::backups::{JOB_VARIABLE, Job, Outcome};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::engine::callers;
use std::ffi::OsStr;
use std::fs::{File, Permissions};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Output, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

/// The lifetime of the certificate that a backup process gets.
const WITHIN: Duration = Duration::from_secs(7 * 24 * 3_600);

type Runner = Box<dyn Fn(Job) -> BoxFuture<'static, Result<Outcome>> + Send + Sync>;

/// If set, runs the jobs in place of a process. The simulation has no processes.
pub static BACKUP_RUNNER: OnceLock<Runner> = OnceLock::new();

/// Runs a job until it ends or the future is dropped. If the metaserver is killed, the process sees its stderr pipe
/// close and exits.
pub(super) async fn run(service: &ShardService, program: &Path, job: Job) -> Result<Outcome> {
    if let Some(runner) = BACKUP_RUNNER.get() {
        return runner(job).await;
    }
    let failed = |error: std::io::Error| {
        let text = format!("cannot run the backup program: {error}");
        Error::new(Code::Io, text).with_source(error)
    };
    let mut command = tokio::process::Command::new(program);
    command
        .args([
            "--cluster",
            "/dev/stdin",
            "backup",
            "--while-heard",
            "scheduled",
        ])
        .arg(if job.snapshot.is_some() { "create" } else { "try" })
        .args([OsStr::from_bytes(&job.path), job.target.as_ref()])
        .env(
            JOB_VARIABLE,
            serde_json::to_string(&job).map_err(|error| failed(error.into()))?,
        )
        .stdin(in_memory(&service.client_file()?).map_err(failed)?)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let child = confinement::spawn(command.kill_on_drop(true)).map_err(failed)?;
    let output = confinement::wait(child, quarry_common::memory::enforced_limit())
        .await
        .map_err(failed)?;
    if output.status.success() {
        serde_json::from_slice(&output.stdout).map_err(|error| failed(error.into()))
    } else {
        Err(complaint(&output))
    }
}

impl ShardService {
    /// Issues the text of a client file with which a process authenticates as an admin.
    fn client_file(&self) -> Result<String> {
        let admin = callers::users(&*self.kv)?
            .into_iter()
            .find(|user| user.admin);
        let admin = admin.ok_or_else(|| {
            Error::new(
                Code::NotFound,
                "scheduled backups run as an admin, but the cluster has no admin user",
            )
        })?;
        let map = self.map();
        let name = PeerName::user(map.topology.cluster, &admin.name)?;
        let issued = self.issue_unrevoked(&name, WITHIN)?;
        let mut text = format!(
            "cluster = '{}'\nuser = '{}'\nidentity = '''\n{}'''\n",
            map.topology.cluster,
            admin.name,
            issued.to_pem()
        );
        for (id, address) in &map.topology.metaservers {
            text += &format!("[[metaservers]]\nid = {id}\naddress = '{address}'\n");
        }
        Ok(text)
    }
}

/// The error of a failed process: the last non-empty line of its stderr.
fn complaint(ended: &Output) -> Error {
    let stderr_text = String::from_utf8_lossy(&ended.stderr);
    let last = stderr_text.lines().rfind(|line| !line.trim().is_empty());
    let silent = format!("the backup process ended with {}", ended.status);
    let last = last.unwrap_or(&silent);
    let why = last.trim_start_matches("quarry: ");
    Error::new(Code::Io, why.trim_start_matches("backup: "))
}

/// Creates an anonymous in-memory file, to keep the private key in `text` off the disk.
fn in_memory(text: &str) -> std::io::Result<File> {
    let memory = rustix::fs::memfd_create("client.toml", rustix::fs::MemfdFlags::CLOEXEC)?;
    let mut file = File::from(memory);
    file.set_permissions(Permissions::from_mode(0o600))?;
    file.write_all(text.as_bytes())?;
    Ok(file)
}
