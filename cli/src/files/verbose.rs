//! The output of `-v`: one line, or one JSON object, for each thing that a command did.

use crate::context::Context;
use crate::parse::path::{escaped, json_object};
use anyhow::Result;
use quarry_common::sync::lock;
use serde_json::json;
use std::io::Write;
use std::sync::Mutex;

/// Prints the actions of a command as they happen.
///
/// A failure to print does not stop the command: `quarry mv -v ... | head` must still move every file.
pub struct Verbose {
    is_on: bool,
    json: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    has_printed: bool,
    error: Option<std::io::Error>,
}

impl Verbose {
    /// Creates a printer that is silent unless `is_on`.
    pub fn new(context: &Context, is_on: bool) -> Verbose {
        Verbose {
            is_on,
            json: context.json,
            state: Mutex::default(),
        }
    }

    /// Whether anything is printed.
    pub fn is_on(&self) -> bool {
        self.is_on
    }

    /// Prints `line`, or with `--json` an object with `action` and `paths`.
    pub fn note(&self, action: &str, paths: &[(&str, &[u8])], line: &str) {
        if !self.is_on {
            return;
        }
        let mut state = lock(&self.state);
        let text = if self.json {
            let separator = if state.has_printed { ',' } else { '[' };
            let object = json_object(paths, json!({ "action": action }));
            format!("{separator}\n{object}")
        } else {
            format!("{line}\n")
        };
        state.print(&text);
    }

    /// Ends the output and returns the command's result.
    ///
    /// # Errors
    /// The error in `done`, or else the first failure to print.
    pub fn end(&self, done: Result<()>) -> Result<()> {
        let mut state = lock(&self.state);
        if self.is_on && self.json {
            let end = if state.has_printed { "\n]\n" } else { "[]\n" };
            state.print(end);
        }
        done?;
        state.error.take().map_or(Ok(()), |error| Err(error.into()))
    }
}

impl State {
    fn print(&mut self, text: &str) {
        self.has_printed = true;
        if self.error.is_none() {
            self.error = std::io::stdout().write_all(text.as_bytes()).err();
        }
    }
}

/// Returns a path in single quotes, with unprintable bytes escaped.
pub fn quoted(path: &[u8]) -> String {
    format!("'{}'", escaped(path))
}
