//! A client that waits for an unreachable server logs one warning, and continues when the server returns.

use anyhow::{Context, Result, ensure};
use quarry_tests::processes::Processes;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

/// A waiting command logs its warning within this time.
const WARNS_WITHIN: Duration = Duration::from_secs(60);

/// A command, and the lines of its log.
struct Waiting {
    command: Child,
    lines: Receiver<String>,
}

impl Waiting {
    fn spawn(cluster: &Processes, args: &[&str]) -> Result<Waiting> {
        let mut command = cluster.quarry(args);
        command.stdout(Stdio::null()).stderr(Stdio::piped());
        let mut command = command.spawn()?;
        let stderr = command.stderr.take().context("a pipe")?;
        let (said, lines) = channel();
        std::thread::spawn(move || {
            let lines = BufReader::new(stderr).lines().map_while(Result::ok);
            // The receiver is gone if the test has failed.
            let _ = lines.map(|line| said.send(line)).find(Result::is_err);
        });
        Ok(Waiting { command, lines })
    }

    /// Waits for the command's warning.
    fn expect_warning_line(&self, what: &str) -> Result<()> {
        let line = self.lines.recv_timeout(WARNS_WITHIN);
        let line = line.with_context(|| format!("'{what}' is not said"))?;
        ensure!(line.contains(what), "'{what}' is not in: {line}");
        Ok(())
    }

    /// Waits for the command, which must succeed without further output.
    fn ends_well(mut self) -> Result<()> {
        let more: Vec<String> = self.lines.iter().collect();
        let status = self.command.wait()?;
        ensure!(status.success() && more.is_empty(), "{status}: {more:?}");
        Ok(())
    }
}

#[test]
fn a_stalled_client_warns_once_and_then_continues() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let addresses = Processes::free_addresses(2)?;
    let mut cluster = Processes::init(&scratch.path().join("cluster"), &addresses, None)?;
    cluster.start_all(1)?;
    let tree = scratch.path().join("tree");
    std::fs::create_dir(&tree)?;
    for number in 0..40 {
        std::fs::write(tree.join(format!("f{number}")), vec![number; 100_000])?;
    }
    let tree = tree.to_str().context("utf-8")?;
    cluster.ok(["put", "-r", tree, "/"])?;

    cluster.stop("dataserver-1")?;
    let back = scratch.path().join("back");
    let back = back.to_str().context("utf-8")?;
    let up = Waiting::spawn(&cluster, &["put", "-r", tree, "/again"])?;
    let down = Waiting::spawn(&cluster, &["get", "-r", "/tree", back])?;
    up.expect_warning_line("cannot write to the dataservers yet")?;
    down.expect_warning_line("from any dataserver yet")?;
    cluster.start("dataserver-1")?;
    up.ends_well()?;
    down.ends_well()?;

    cluster.stop("metaserver-1")?;
    let list = Waiting::spawn(&cluster, &["ls", "-R", "/"])?;
    list.expect_warning_line("waiting for a metaserver to respond")?;
    cluster.start("metaserver-1")?;
    list.ends_well()
}
