//! The Python processes that use the cluster. `tests/thrasher/worker.py` lists the requests that they answer.

use crate::admin::{self, TIMEOUT};
use crate::frontends::{DAY_SECONDS, MOUNTS};
use crate::shape::{Shape, USERS};
use anyhow::{Context, Result};
use quarry_tests::drill::{self, Drill};
use quarry_tests::guest;
use quarry_tests::processes::CLIENTS;
use quarry_tests::python;
use quarry_tests::run::quarry;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::mpsc;

/// The lines of a failed worker's log that are shown.
const LOG_SHOWN: usize = 70;

/// The directory of the Python library.
const PACKAGES: &str = "packages";

/// The part of the time in which the racers run beside the other workers, which need the processors too.
const RACING_DUTY: f64 = 0.1;

struct Worker {
    name: &'static str,
    process: Child,
    replies: mpsc::Receiver<String>,
    log: PathBuf,
}

/// One worker for each user's part of the tree, and one each for the racers, the shared bucket and the cluster's health.
pub struct Workers {
    all: Vec<Worker>,
    python: PathBuf,
}

impl Workers {
    pub fn start(drill: &Drill, shape: Shape) -> Result<Workers> {
        let python = python::stage(&drill.local().join(PACKAGES))?;
        let (seed, erasure) = (drill::seed()?, shape.erasure.unwrap_or_default());
        let mut workers = vec![Worker::racers(
            drill,
            &python,
            &format!("--duty {RACING_DUTY}"),
        )?];
        for (user, _) in USERS {
            let line = format!("worker.py {user} {seed} {} {erasure}", shape.shards);
            workers.push(Worker::start(drill, &python, user, &line)?);
        }
        let line = format!("bucket_worker.py {seed} {} {DAY_SECONDS}", shape.shards);
        workers.push(Worker::start(drill, &python, "bucket", &line)?);
        workers.push(Worker::start(drill, &python, "health", "health.py")?);
        Ok(Workers {
            all: workers,
            python,
        })
    }

    /// Starts only the racers, at full speed.
    pub fn racers(drill: &Drill) -> Result<Workers> {
        let python = python::stage(&drill.local().join(PACKAGES))?;
        // The guest's one slow CPU must also keep the cluster's leases alive.
        let options = if guest::is_inside() { "--duty 0.5" } else { "" };
        let all = vec![Worker::racers(drill, &python, options)?];
        Ok(Workers { all, python })
    }

    /// Starts `NAME.py`, which has requests of its own and works only when it is asked.
    pub fn start_another(
        &self,
        drill: &Drill,
        shape: Shape,
        name: &'static str,
    ) -> Result<Workers> {
        let python = self.python.clone();
        let (seed, erasure) = (drill::seed()?, shape.erasure.unwrap_or_default());
        let line = format!("{name}.py {seed} {} {erasure}", shape.shards);
        let workers = vec![Worker::start(drill, &python, name, &line)?];
        Ok(Workers {
            all: workers,
            python,
        })
    }

    /// Sends a request to all workers, and returns the replies that are not empty. Fails if one has found a defect.
    pub fn ask(&self, request: &str) -> Result<Vec<String>> {
        Workers::ask_each(&self.all, request)
    }

    /// Announces a fault that must fail no call. It relaxes two checks of the racers until the next `progress`.
    pub fn announce_hidden_fault(&self) -> Result<()> {
        let racers = &self.all[..1];
        Workers::ask_each(racers, "disturb").map(drop)
    }

    fn ask_each(workers: &[Worker], request: &str) -> Result<Vec<String>> {
        for worker in workers {
            let mut input = worker.process.stdin.as_ref().context("no pipe")?;
            let line = format!("{request}\n");
            input
                .write_all(line.as_bytes())
                .with_context(|| worker.failure(request))?;
        }
        let mut replies = Vec::new();
        for worker in workers {
            let reply = worker.replies.recv_timeout(TIMEOUT);
            let reply = reply.with_context(|| worker.failure(request))?;
            if !reply.is_empty() {
                replies.push(format!("{}: {reply}", worker.name));
            }
        }
        Ok(replies)
    }
}

impl Worker {
    fn racers(drill: &Drill, interpreter: &Path, options: &str) -> Result<Worker> {
        let (mounts, seed) = (MOUNTS.map(|(name, _)| name).join(" "), drill::seed()?);
        // The other interfaces do not depend on the kernel, and take minutes to start in the guest.
        let interfaces =
            if guest::is_inside() { "" } else { "--interfaces CommandLine Python S3 Hdfs" };
        let line = format!("race {mounts} --strict strict --seed {seed} {options} {interfaces}");
        Worker::start(drill, interpreter, "racers", &line)
    }

    /// `line` has a script and its arguments.
    fn start(drill: &Drill, interpreter: &Path, name: &'static str, line: &str) -> Result<Worker> {
        let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("thrasher");
        let mut words = line.split_whitespace();
        let mut process = drill
            .hosts
            .on(CLIENTS, interpreter)
            .arg(scripts.join(words.next().context("no script")?))
            .args(words)
            .current_dir(drill.local())
            // The user's own credentials, profiles and proxies must not reach the clients.
            .env_clear()
            .env("AWS_EC2_METADATA_DISABLED", "true")
            .env("HOME", drill.local())
            .env("PATH", "/usr/sbin:/usr/bin")
            .env("QUARRY_BINARY", quarry())
            .env("PYTHONPATH", drill.local().join(PACKAGES))
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(admin::log(drill, name)?)
            .spawn()?;
        let output = BufReader::new(process.stdout.take().context("no pipe")?);
        let (send, replies) = mpsc::channel();
        std::thread::spawn(move || {
            output
                .lines()
                .map_while(Result::ok)
                .try_for_each(|line| send.send(line))
        });
        let log = drill.local().join("logs").join(name);
        Ok(Worker {
            name,
            process,
            replies,
            log,
        })
    }

    fn failure(&self, request: &str) -> String {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let end = lines[lines.len().saturating_sub(LOG_SHOWN)..].join("\n");
        format!("worker {} did not answer '{request}':\n{end}\n", self.name)
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // It exits by itself when it finds a defect.
        self.process.kill().ok();
        self.process.wait().ok();
    }
}
