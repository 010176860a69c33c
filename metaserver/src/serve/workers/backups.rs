//! Runs scheduled backups on the leader, each in its own process and a few at a time.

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

/// A backup that failed is tried again after this long, or with the next snapshot.
const AGAIN_AFTER: Duration = Duration::from_secs(600);

/// The limit on concurrent backups. Each is a process that reads and compresses at full speed next to the metaserver.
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
    /// Whether it is there.
    backed_up: Result<()>,
    /// What people are to know although it is: that it lacks something, or that those that are not kept any more did not go after it.
    flaws: Vec<Error>,
}

impl Ended {
    /// By the exit code of the process that was to make it, and by what that said.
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
    failed: HashMap<Key, (Version, Instant)>,
    /// Whose was begun last: those that come after it are next.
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

/// What hangs together: a bucket, or a directory of the second level, where something may be mounted.
fn store_of(target: &str) -> &str {
    let third = target.match_indices('/').nth(2);
    &target[..third.map_or(target.len(), |(at, _)| at)]
}

impl Backups {
    /// Whose backup was begun last.
    pub fn last(&self) -> Option<Key> {
        self.last
    }

    /// What is to be noted of schedules: the snapshots that were backed up, and why others are not yet.
    pub fn news(&mut self, now: Instant) -> Vec<(Key, Result<Version>)> {
        let mut news = Vec::new();
        while let Some(ended) = self.running.try_join_next() {
            // A panic ends the process.
            let Ok((key, ended)) = ended else { continue };
            let Some(InFlight { at, .. }) = self.in_flight.remove(&key) else {
                continue;
            };
            let Ended { backed_up, flaws } = ended;
            if let Err(error) = &backed_up {
                tracing::warn!(directory = %key.0, %error, "cannot back up a snapshot");
                self.failed.insert(key, (at, now));
            }
            news.push((key, backed_up.map(|()| at)));
            // In this order: people are told, and the backup is not made again for it. The next one reads and prunes again.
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

    /// A schedule has run. If it could not take a snapshot, that stands in the place of what people were told of its backup: they are told
    /// again.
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

    /// Backs up the newest snapshot of a schedule, if that was not done and is not under way, nor too many others are.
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
        let is_too_soon =
            |(failed, when): &(Version, Instant)| *failed == at && when.elapsed() < AGAIN_AFTER;
        if self.failed.get(&key).is_some_and(is_too_soon) {
            return Ok(());
        }
        let Some(program) = service.settings.program.clone() else {
            return Ok(());
        };
        // An error is this schedule's alone: the others run.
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
        self.running.spawn(async move {
            let ended = match path {
                Ok(path) => {
                    let job = Job {
                        program,
                        client_file: Box::new(move || service.client_file()),
                        path,
                        target,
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
}

impl Job {
    /// Makes a backup of a snapshot, then removes those of the directory that are not to be kept.
    async fn run(&self, snapshot: &[u8], keep: Option<&str>) -> Ended {
        // In one word: a name may begin as an option does.
        let mut at = OsString::from("--at=");
        at.push(OsStr::from_bytes(snapshot));
        let path = OsStr::from_bytes(&self.path);
        let made = self
            .process(&[OsStr::new("create"), at.as_os_str(), path])
            .await;
        let mut ended = Ended::of(made);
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

    /// Runs a command of backups to its end, or to that of this leader.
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
    /// What lets a process speak for an admin: the text of a client file.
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

/// Runs a command to its end. If this process is killed nobody reads its errors any more, and it ends for that.
async fn run(mut command: tokio::process::Command, file: &str) -> Result<Output> {
    let failed = |error: std::io::Error| {
        let text = format!("cannot run the backup program: {error}");
        Error::new(Code::Io, text).with_source(error)
    };
    command.stdin(in_memory(file).map_err(failed)?);
    command.stdout(Stdio::null()).stderr(Stdio::piped());
    let child = command.kill_on_drop(true).spawn().map_err(failed)?;
    child.wait_with_output().await.map_err(failed)
}

fn succeeded(ended: Output) -> Result<()> {
    match ended.status.success() {
        true => Ok(()),
        false => Err(complaint(&ended)),
    }
}

/// What a process said last: why it did not end well.
fn complaint(ended: &Output) -> Error {
    let said = String::from_utf8_lossy(&ended.stderr);
    let last = said.lines().rfind(|line| !line.trim().is_empty());
    let last = last.unwrap_or("the backup failed without an error message");
    let why = last.trim_start_matches("quarry: ");
    Error::new(Code::Io, why.trim_start_matches("backup: "))
}

/// A file that has no name and is on no disk, since there is a key in it.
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

    /// Can not read a file, and notes what it is told to do.
    const INCOMPLETE_BACKUP: &str = r#"#!/bin/sh
echo "$5" >> "$0.told"
[ "$5" = create ] || exit 0
echo "48,786 files, 1.2G in 12.0 s, 3M new" >&2
echo "quarry: backup: /d/lost: no copy is left" >&2
exit 3
"#;

    #[tokio::test]
    async fn a_backup_that_lacks_something_is_not_made_again_and_old_ones_go() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("program");
        // By another process: this one starts others meanwhile, and what they have open to write can not be run.
        let write = r#"printf %s "$1" > "$0" && chmod +x "$0""#;
        let mut shell = std::process::Command::new("sh");
        let shell = shell.args(["-c", write]).arg(&program);
        assert!(shell.arg(INCOMPLETE_BACKUP).status().unwrap().success());
        let job = Job {
            program,
            client_file: Box::new(|| Ok(String::new())),
            path: b"/d".to_vec(),
            target: "/backups".to_owned(),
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
    fn targets_in_one_place_hang_together() {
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
    fn targets_that_hang_keep_only_their_own_backups_waiting_and_are_told() {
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
