//! Asks yes-or-no questions.

use anyhow::Result;
use quarry_common::telemetry::write_stderr;
use std::io::BufRead;

/// Prints `question` to standard error and reads one line from standard input. Only an answer that starts with `y`
/// agrees; the end of the input declines.
///
/// # Errors
/// Standard input cannot be read.
pub async fn confirm(command: &str, question: &str) -> Result<bool> {
    write_stderr(&format!("quarry: {command}: {question}? "));
    let (sender, answer) = tokio::sync::oneshot::channel();
    // Not a task of the runtime, which would wait for the answer after Ctrl-C.
    std::thread::spawn(move || {
        let mut line = Vec::new();
        let read = std::io::stdin().lock().read_until(b'\n', &mut line);
        sender.send(read.map(|_| line)).ok();
    });
    let line = answer.await??;
    Ok(matches!(line.trim_ascii_start().first(), Some(b'y' | b'Y')))
}
