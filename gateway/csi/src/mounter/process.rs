//! Starts the processes of a mount so that they outlive the mounter's container.

use std::fs::{self, File};
use std::io::{self, Cursor, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};

/// The cgroup of all mounts of a node.
const CGROUP: &str = "quarry-mounts";

/// The file of a cgroup that moves a process into it.
const MEMBERS: &str = "cgroup.procs";

/// Opens the mounts' cgroup in each hierarchy. Version 2 has one at `root`, and version 1 has several below it.
fn open_cgroups(root: &Path) -> io::Result<Vec<File>> {
    let below = fs::read_dir(root)?.map(|entry| Ok(entry?.path()));
    let mut hierarchies = if root.join(MEMBERS).exists() {
        vec![root.to_owned()]
    } else {
        below.collect::<io::Result<_>>()?
    };
    hierarchies.retain(|dir| dir.join(MEMBERS).exists());
    if hierarchies.is_empty() {
        return Err(io::Error::other("no cgroup file system is mounted there"));
    }
    let open = |mut dir: PathBuf| {
        // A new cpuset of version 1 has no CPUs, and so accepts no process.
        if !dir.join("cpuset.effective_cpus").exists() {
            dir.push(CGROUP);
            fs::create_dir_all(&dir)?;
        }
        File::options().append(true).open(dir.join(MEMBERS))
    };
    hierarchies.into_iter().map(open).collect()
}

/// Runs `quarry mount --foreground` in a session of its own, and returns when the mount is ready. With `cgroups`, the
/// process also leaves the container's cgroup, whose members the runtime kills.
pub async fn start(mut command: Command, cgroups: Option<&Path>) -> io::Result<Child> {
    let joined = cgroups.map_or_else(Vec::new, |root| {
        open_cgroups(root).unwrap_or_else(|error| {
            tracing::warn!(
                "the mount will end with this container: cannot use {}: {error}",
                root.display()
            );
            Vec::new()
        })
    });
    let leave = move || {
        rustix::process::setsid()?;
        let mut line = Cursor::new([0; 16]);
        writeln!(line, "{}", std::process::id())?;
        let line = &line.get_ref()[..line.position() as usize];
        if joined.iter().any(|mut file| file.write_all(line).is_err()) {
            let warning = b"the mount will end with this container: cannot leave its cgroup\n";
            rustix::io::write(rustix::stdio::stderr(), warning)?;
        }
        Ok(())
    };
    // SAFETY: the closure neither allocates nor takes a lock.
    unsafe { command.pre_exec(leave) };
    // The runtime waits for every process that has the container's own output open.
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn()?;
    // It prints a line when it is ready.
    if let Some(output) = &mut child.stdout
        && output.read_u8().await.is_ok()
    {
        if let Some(mut log) = child.stderr.take() {
            tokio::spawn(async move { tokio::io::copy(&mut log, &mut tokio::io::stderr()).await });
        }
        return Ok(child);
    }
    let ended = child.wait_with_output().await?;
    let reason = String::from_utf8_lossy(&ended.stderr);
    Err(io::Error::other(format!(
        "{} ({})",
        reason.trim(),
        ended.status
    )))
}
