//! A child process that runs statements one at a time, because locks belong to processes.

use anyhow::{Context, Result, ensure};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

/// What it runs.
const SCRIPT: &str = include_str!("program.py");

/// An answer that does not wait for anybody comes within this, on a busy machine too.
const SOON: Duration = Duration::from_secs(60);

/// One that was killed is gone within this, unless it waits for somebody.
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
            // Until nobody wants them any more.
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

    /// Begins something.
    pub fn begin(&mut self, statement: &str) -> Result<()> {
        Ok(writeln!(self.input, "{statement}")?)
    }

    /// The answer to what was begun, if it comes in time.
    pub fn answer(&self, within: Duration) -> Option<String> {
        self.answers.recv_timeout(within).ok()
    }

    /// Does something.
    pub fn does(&mut self, statement: &str) -> Result<String> {
        self.begin(statement)?;
        let answer = self.answer(SOON);
        answer.with_context(|| format!("no answer to {statement}"))
    }

    /// Does something that must have this answer.
    pub fn says(&mut self, statement: &str, expected: &str) -> Result<()> {
        let answer = self.does(statement)?;
        ensure!(answer == expected, "{statement}: {answer}, not {expected}");
        Ok(())
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // It may have ended by itself, or wait for a mount that a test has stopped.
        self.process.kill().ok();
        let begun = Instant::now();
        while begun.elapsed() < GONE_WITHIN && matches!(self.process.try_wait(), Ok(None)) {
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
