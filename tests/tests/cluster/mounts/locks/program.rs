//! A child process that runs statements one at a time, because locks belong to processes.

use anyhow::{Context, Result, ensure};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

/// The interpreter of the statements.
const SCRIPT: &str = include_str!("program.py");

/// The timeout for a statement that does not block, which allows for a busy machine.
const SOON: Duration = Duration::from_secs(60);

/// A killed process exits within this time, unless it is blocked.
const GONE_WITHIN: Duration = Duration::from_secs(10);

/// Python in a directory; killed when dropped.
pub struct Program {
    process: Child,
    input: ChildStdin,
    answers: Receiver<String>,
}

impl Program {
    pub fn start(dir: &Path) -> Result<Program> {
        let mut command = Command::new("python3");
        command.args(["-c", SCRIPT]).current_dir(dir);
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let input = process.stdin.take().context("a pipe was asked for")?;
        let output = process.stdout.take().context("a pipe was asked for")?;
        let (send, answers) = channel();
        std::thread::spawn(move || {
            let lines = BufReader::new(output).lines().map_while(Result::ok);
            // Until the receiver is dropped.
            lines
                .map(|line| send.send(line))
                .take_while(Result::is_ok)
                .count()
        });
        Ok(Program {
            process,
            input,
            answers,
        })
    }

    /// Starts a statement.
    pub fn begin(&mut self, statement: &str) -> Result<()> {
        Ok(writeln!(self.input, "{statement}")?)
    }

    /// The result of the running statement, if it arrives in time.
    pub fn answer(&self, within: Duration) -> Option<String> {
        self.answers.recv_timeout(within).ok()
    }

    /// Runs a statement.
    pub fn does(&mut self, statement: &str) -> Result<String> {
        self.begin(statement)?;
        let answer = self.answer(SOON);
        answer.with_context(|| format!("no answer to {statement}"))
    }

    /// Runs a statement that must have this result.
    pub fn says(&mut self, statement: &str, expected: &str) -> Result<()> {
        let answer = self.does(statement)?;
        ensure!(answer == expected, "{statement}: {answer}, not {expected}");
        Ok(())
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // It may have exited already, or be blocked on a mount that the test has stopped.
        self.process.kill().ok();
        let begun = Instant::now();
        while begun.elapsed() < GONE_WITHIN && matches!(self.process.try_wait(), Ok(None)) {
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
