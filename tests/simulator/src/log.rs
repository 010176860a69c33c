//! Prints the logs of all hosts with the simulated time.
//!
//! Logging must not change a run. `tracing-subscriber` would, because each hash map takes the thread's next random key.

use crate::trap::with_kernel;
use std::fmt::{self, Write};
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

/// Prints a line with the time and the caller's host.
fn print(line: &str) {
    with_kernel(|kernel| {
        if !kernel.is_dead() {
            println!("{} {line}", kernel.log_prefix());
        }
    });
}

/// Prefixes of targets with their levels. The last match applies.
struct Printer(Vec<(String, LevelFilter)>);

/// Takes a filter such as `warn,quarry=info`.
pub fn start(filter: &str) {
    let parse = |rule: &str| {
        let (target, level) = rule.trim().split_once('=').unwrap_or(("", rule.trim()));
        let level = level
            .parse()
            .unwrap_or_else(|error| panic!("invalid log level '{level}': {error}"));
        (target.to_owned(), level)
    };
    let printer = Printer(filter.split(',').map(parse).collect());
    tracing::subscriber::set_global_default(printer).expect("the process has a logger already");
}

impl Subscriber for Printer {
    fn enabled(&self, about: &Metadata<'_>) -> bool {
        let rule = self
            .0
            .iter()
            .rfind(|(prefix, _)| about.target().starts_with(prefix));
        about.is_event() && rule.is_some_and(|(_, level)| about.level() <= level)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        self.0.iter().map(|(_, level)| *level).max()
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = format!(
            "{:5} {}:",
            event.metadata().level(),
            event.metadata().target()
        );
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let _infallible = match field.name() {
                "message" => write!(line, " {value:?}"),
                name => write!(line, " {name}={value:?}"),
            };
        });
        print(&line);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}
