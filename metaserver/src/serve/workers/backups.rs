//! Runs scheduled backups on the leader, each in its own process and a few at a time.

mod confinement;

use crate::serve::ShardService;
use quarry_common::identity::PeerName;
use quarry_common::ids::{InodeId, Version};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::engine::{callers, history};
use quarry_metaserver_state::ops::history::schedules::ScheduleRecord;
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::{File, Permissions};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// A backup that failed is tried again after this many times its duration, or with the next snapshot. An attempt on a
/// share that is not mounted costs little, so backups resume soon after it returns.
const RETRY_FACTOR: u32 = 20;

/// The bounds of that delay.
const RETRY_MIN: Duration = Duration::from_secs(30);
const RETRY_MAX: Duration = Duration::from_secs(600);

/// The limit on concurrent backups. Each is a process that reads and compresses next to the metaserver.
/// The others take turns.
const AT_ONCE: usize = 2;

/// The hard limit on running backups, including those that are no longer waited for.
const IN_ALL: usize = 8;

/// After this long a backup stops delaying backups to other targets, because its target may be hung.
const WAITED_FOR: Duration = Duration::from_secs(3_600);

/// A backup that runs longer than this is reported.
const LONG: Duration = Duration::from_secs(24 * 3_600);

/// The lifetime of the certificate that a backup process gets.
const WITHIN: Duration = Duration::from_secs(7 * 24 * 3_600);

/// The exit code of `quarry backup create` when the backup was stored but some files could not be read.
const INCOMPLETE: i32 = 3;

/// A directory and the number of its schedule.
type Key = (InodeId, Version);

/// The outcome of a backup.
struct Ended {
    /// Whether the backup was stored.
    backed_up: Result<()>,
    /// Problems to report although the backup was stored: files were omitted, or pruning old backups failed.
    flaws: Vec<Error>,
}

impl Ended {
    /// Derives the outcome from the backup process's exit code and stderr.
    fn of(made: Result<Output>) -> Ended {
        let (backed_up, flaw) = match made {
            Ok(output) if output.status.code() == Some(INCOMPLETE) => {
                let lacks = "the last backup omits files that could not be read";
                (Ok(()), Some(complaint(&output).context(lacks)))
            }
            made => (made.and_then(succeeded), None),
        };
        let flaws = flaw.into_iter().collect();
        Ended { backed_up, flaws }
    }
}

/// The running backups, and the snapshots whose backup failed recently.
#[derive(Default)]
pub(super) struct Backups {
    running: JoinSet<(Key, Ended)>,
    in_flight: HashMap<Key, InFlight>,
    /// Each with the time of the next attempt.
    failed: HashMap<Key, (Version, Instant)>,
    /// The schedule whose backup started last. The round-robin order continues after it.
    last: Option<Key>,
}

/// A running backup.
struct InFlight {
    /// The snapshot.
    at: Version,
    target: String,
    begun: Instant,
    is_told: bool,
}

/// The storage behind a target, whose backups would all hang if it did: the bucket, or the second-level directory,
/// which is a likely mount point.
fn store_of(target: &str) -> &str {
    let third = target.match_indices('/').nth(2);
    &target[..third.map_or(target.len(), |(at, _)| at)]
}

impl Backups {
    /// The schedule whose backup started last.
    pub fn last(&self) -> Option<Key> {
        self.last
    }

    /// Collects the results to record in the schedules: the snapshots that were backed up, and the errors.
    pub fn news(&mut self, now: Instant) -> Vec<(Key, Result<Version>)> {
        let mut news = Vec::new();
        while let Some(ended) = self.running.try_join_next() {
            // A panic ends the process.
            let Ok((key, ended)) = ended else { continue };
            let Some(InFlight { at, begun, .. }) = self.in_flight.remove(&key) else {
                continue;
            };
            let Ended { backed_up, flaws } = ended;
            if let Err(error) = &backed_up {
                tracing::warn!(directory = %key.0, %error, "cannot back up a snapshot");
                let delay = now.saturating_duration_since(begun) * RETRY_FACTOR;
                self.failed
                    .insert(key, (at, now + delay.clamp(RETRY_MIN, RETRY_MAX)));
            }
            news.push((key, backed_up.map(|()| at)));
            // The error follows the success, so that it stays visible without the backup being repeated. The next
            // backup retries the reads and the pruning.
            if !flaws.is_empty() {
                let texts: Vec<String> = flaws.into_iter().map(|flaw| flaw.text).collect();
                let error = Error::new(Code::Io, texts.join("; "));
                tracing::warn!(directory = %key.0, %error, "backed up a snapshot with errors");
                news.push((key, Err(error)));
            }
        }
        for (key, backup) in &mut self.in_flight {
            if !backup.is_told && now.saturating_duration_since(backup.begun) > LONG {
                backup.is_told = true;
                let text = format!(
                    "the backup to {} has been running for more than a day: check that the target responds",
                    backup.target
                );
                news.push((*key, Err(Error::new(Code::Unreachable, text))));
            }
        }
        news
    }

    /// Re-arms the warning about a long-running backup after its schedule has run, because a failed snapshot replaces
    /// that warning with its own error.
    pub fn handle_ran(&mut self, key: Key) {
        if let Some(backup) = self.in_flight.get_mut(&key) {
            backup.is_told = false;
        }
    }

    /// Whether another backup may begin now.
    fn has_room(&self, target: &str, now: Instant) -> bool {
        let count = |counts: &dyn Fn(&InFlight) -> bool| {
            let backups = self.in_flight.values();
            backups.filter(|backup| counts(backup)).count()
        };
        let is_new = |backup: &InFlight| now.saturating_duration_since(backup.begun) <= WAITED_FOR;
        let is_there = |backup: &InFlight| store_of(&backup.target) == store_of(target);
        self.in_flight.len() < IN_ALL && count(&is_new) < AT_ONCE && count(&is_there) < AT_ONCE
    }

    /// Starts a backup of a schedule's newest snapshot, unless it is done or running, or too many others are running.
    pub fn begin(
        &mut self,
        service: &Arc<ShardService>,
        key: Key,
        schedule: &ScheduleRecord,
        target: &str,
    ) -> Result<()> {
        let now = Instant::now();
        if self.in_flight.contains_key(&key) || !self.has_room(target, now) {
            return Ok(());
        }
        let (dir, number) = key;
        let all = history::list(&*service.kv, dir, schedule.backed_up, usize::MAX)?;
        let mut own = all.into_iter();
        let newest = own.rfind(|(_, record)| record.schedule == Some(number));
        let Some((at, snapshot)) = newest else {
            return Ok(());
        };
        let is_too_soon = |(failed, when): &(Version, Instant)| *failed == at && now < *when;
        if self.failed.get(&key).is_some_and(is_too_soon) {
            return Ok(());
        }
        let Some(program) = service.settings.program.clone() else {
            return Ok(());
        };
        // A path error fails only this backup, so that the other schedules still run.
        let (path, service) = (service.path_of(dir), Arc::clone(service));
        let backup = InFlight {
            at,
            target: target.to_owned(),
            begun: now,
            is_told: false,
        };
        self.in_flight.insert(key, backup);
        self.last = Some(key);
        let (target, keep) = (target.to_owned(), schedule.plan.keep_backups.clone());
        let patterns = schedule.plan.backup_patterns().into_iter();
        let excludes = patterns.map(|rule| format!("--exclude={rule}")).collect();
        self.running.spawn(async move {
            let ended = match path {
                Ok(path) => {
                    let job = Job {
                        program,
                        client_file: Box::new(move || service.client_file()),
                        path,
                        target,
                        excludes,
                    };
                    job.run(&snapshot.name, keep.as_deref()).await
                }
                Err(error) => Ended::of(Err(error)),
            };
            (key, ended)
        });
        Ok(())
    }
}

/// The parameters of a backup's processes.
struct Job {
    program: PathBuf,
    /// Issues a client file for each process, because a backup may outlast a certificate.
    client_file: Box<dyn Fn() -> Result<String> + Send + Sync>,
    /// The directory.
    path: Vec<u8>,
    target: String,
    /// The flags with the schedule's patterns.
    excludes: Vec<String>,
}

impl Job {
    /// Backs up a snapshot, and then prunes the directory's backups by the retention rule `keep`.
    async fn run(&self, snapshot: &[u8], keep: Option<&str>) -> Ended {
        // A single argument, because a snapshot's name may start with a dash.
        let mut at = OsString::from("--at=");
        at.push(OsStr::from_bytes(snapshot));
        let path = OsStr::from_bytes(&self.path);
        let mut words = vec![OsStr::new("create"), at.as_os_str(), path];
        words.extend(self.excludes.iter().map(OsStr::new));
        let mut ended = Ended::of(self.process(&words).await);
        if let (Ok(()), Some(keep)) = (&ended.backed_up, keep) {
            let words = ["prune", "--keep", keep, "--directory"].map(OsStr::new);
            let pruned = self.process(&[&words[..], &[path]].concat()).await;
            if let Err(error) = pruned.and_then(succeeded) {
                let flaw = error.context("cannot remove old backups");
                ended.flaws.push(flaw);
            }
        }
        ended
    }

    /// Runs a `quarry backup` subcommand until it exits or this leadership ends.
    async fn process(&self, words: &[&OsStr]) -> Result<Output> {
        let mut command = tokio::process::Command::new(&self.program);
        command
            .args(["--cluster", "/dev/stdin", "backup", "--while-heard"])
            .args(words)
            .arg(&self.target);
        run(command, &(self.client_file)()?).await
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

/// Runs a command to completion. If the metaserver is killed, the child sees its stderr pipe close and exits.
async fn run(mut command: tokio::process::Command, file: &str) -> Result<Output> {
    let failed = |error: std::io::Error| {
        let text = format!("cannot run the backup program: {error}");
        Error::new(Code::Io, text).with_source(error)
    };
    command.stdin(in_memory(file).map_err(failed)?);
    command.stdout(Stdio::null()).stderr(Stdio::piped());
    let child = confinement::spawn(command.kill_on_drop(true)).map_err(failed)?;
    child.wait_with_output().await.map_err(failed)
}

fn succeeded(ended: Output) -> Result<()> {
    match ended.status.success() {
        true => Ok(()),
        false => Err(complaint(&ended)),
    }
}

/// The error of a failed process: the last non-empty line of its stderr.
fn complaint(ended: &Output) -> Error {
    let said = String::from_utf8_lossy(&ended.stderr);
    let last = said.lines().rfind(|line| !line.trim().is_empty());
    let last = last.unwrap_or("the backup failed without an error message");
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

#[cfg(test)]
mod tests {
    use super::*;

    fn begun(backups: &mut Backups, inode: u64, target: &str, begun: Instant) {
        let backup = InFlight {
            at: Version(inode),
            target: target.to_owned(),
            begun,
            is_told: false,
        };
        backups
            .in_flight
            .insert((InodeId(inode), Version(1)), backup);
    }

    /// A fake backup program that logs its subcommands and reports an unreadable file.
    const INCOMPLETE_BACKUP: &str = r#"#!/bin/sh
echo "$5" >> "$0.told"
[ "$5" = create ] || exit 0
echo "48,786 files, 1.2G in 12.0 s, 3M new" >&2
echo "quarry: backup: /d/lost: no copy is left" >&2
exit 3
"#;

    #[tokio::test]
    async fn an_incomplete_backup_is_not_retried_and_old_backups_are_pruned() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("program");
        // A child writes the script. Otherwise a concurrent fork could inherit the writable descriptor, and running the
        // script would fail with ETXTBSY.
        let write = r#"printf %s "$1" > "$0" && chmod +x "$0""#;
        let mut shell = std::process::Command::new("sh");
        let shell = shell.args(["-c", write]).arg(&program);
        assert!(shell.arg(INCOMPLETE_BACKUP).status().unwrap().success());
        let job = Job {
            program,
            client_file: Box::new(|| Ok(String::new())),
            path: b"/d".to_vec(),
            target: "/backups".to_owned(),
            excludes: Vec::new(),
        };
        let mut backups = Backups::default();
        begun(&mut backups, 7, "/backups", Instant::now());
        let key = (InodeId(7), Version(1));
        let work = async move { (key, job.run(b"snapshot", Some("30d")).await) };
        backups.running.spawn(work);
        let mut news = Vec::new();
        while news.is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
            news = backups.news(Instant::now());
        }
        let told = std::fs::read_to_string(dir.path().join("program.told"));
        assert_eq!(told.unwrap(), "create\nprune\n");
        let news = news.into_iter().map(|(_, noted)| noted);
        let news: Vec<_> = news
            .map(|noted| noted.map_err(|error| error.text))
            .collect();
        let lacks = "the last backup omits files that could not be read: /d/lost: no copy is left";
        assert_eq!(news, [Ok(Version(7)), Err(lacks.to_owned())]);
        assert!(backups.failed.is_empty());
    }

    #[test]
    fn targets_are_grouped_by_bucket_or_second_level_directory() {
        for (target, store) in [
            ("/mnt/nas/home/anna", "/mnt/nas"),
            ("/mnt/nas", "/mnt/nas"),
            ("/backup", "/backup"),
            ("s3://bucket/a/b", "s3://bucket"),
            ("s3://bucket", "s3://bucket"),
        ] {
            assert_eq!(store_of(target), store);
        }
    }

    #[test]
    fn a_hung_target_blocks_only_its_own_backups_and_is_reported() {
        let (mut backups, start) = (Backups::default(), Instant::now());
        begun(&mut backups, 1, "/hangs", start);
        assert!(backups.has_room("/hangs", start));
        begun(&mut backups, 2, "/hangs", start);
        assert!(!backups.has_room("/good", start), "two at a time");
        let later = start + WAITED_FOR + Duration::from_secs(1);
        assert!(backups.has_room("/good", later));
        assert!(!backups.has_room("/hangs", later));
        begun(&mut backups, 3, "/good", later);
        assert!(backups.news(start + LONG).is_empty());
        let news = backups.news(start + LONG + Duration::from_secs(1));
        assert_eq!(news.len(), 2);
        for (_, told) in news {
            assert!(told.unwrap_err().text.contains("/hangs"));
        }
        assert!(backups.news(start + LONG * 2).len() == 1, "once each");
    }
}
