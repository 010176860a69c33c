//! Benchmark results, formatted as text or JSON.

use super::cpu::CpuTime;
use super::drive::Latencies;
use super::events::Events;
use anyhow::Result;
use quarry_admin::text::format::grouped;
use quarry_admin::text::table::Table;
use quarry_command::context::Context;
use serde_json::{Value, json};
use std::time::Duration;

/// Reports use decimal units.
const GB: f64 = 1e9;

const MB: f64 = 1e6;

/// The results of a benchmark.
pub struct Report {
    /// A short description of the workload.
    pub what: String,
    /// The measurements of the cluster.
    pub figures: Vec<Figure>,
    /// This machine's hardware limits.
    pub limits: Vec<Limit>,
    /// Notes that explain the figures.
    pub notes: Vec<String>,
}

/// One measurement of the cluster.
pub struct Figure {
    /// The label of its row.
    pub name: String,
    /// The bytes or operations completed.
    pub work: Work,
    /// The wall-clock time.
    pub elapsed: Duration,
    /// The CPU time.
    pub spent: CpuTime,
    /// The datagrams, context switches and syncs that it took.
    pub events: Events,
    /// The latencies of the operations.
    pub latencies: Latencies,
    /// The hardware limit, in the unit of `work` per second.
    pub best: Option<f64>,
}

/// An amount of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// Bytes.
    Bytes(u64),
    /// Operations.
    Operations(u64),
}

/// One hardware limit of this machine.
pub struct Limit {
    /// The operation that was measured.
    pub name: String,
    /// Bytes or operations per second.
    pub rate: f64,
    /// Whether `rate` counts bytes.
    pub is_bytes: bool,
}

impl Figure {
    fn amount(&self) -> f64 {
        match self.work {
            Work::Bytes(count) | Work::Operations(count) => count as f64,
        }
    }

    fn is_bytes(&self) -> bool {
        matches!(self.work, Work::Bytes(_))
    }

    /// Bytes or operations per second.
    pub fn rate(&self) -> f64 {
        self.amount() / self.elapsed.as_secs_f64().max(1e-9)
    }

    /// CPU seconds per gigabyte, or microseconds per operation.
    fn cpu(&self) -> f64 {
        let per = if self.is_bytes() { GB } else { 1e6 };
        self.spent.seconds * per / self.amount().max(1.0)
    }

    /// Returns the JSON name, the total, and the count per megabyte or operation of each kind of event.
    fn event_counts(&self) -> [(&'static str, Option<u64>, Option<f64>); 3] {
        let per = if self.is_bytes() { MB } else { 1.0 };
        let each = |count: u64| count as f64 * per / self.amount().max(1.0);
        [
            ("datagrams", self.events.datagrams),
            ("context_switches", self.events.context_switches),
            ("syncs", self.events.syncs),
        ]
        .map(|(name, count)| (name, count, count.map(each)))
    }

    /// The unit that events are counted per, in text and in JSON keys.
    fn event_unit(&self) -> (&'static str, &'static str) {
        if self.is_bytes() { ("MB", "mb") } else { ("op", "operation") }
    }
}

fn rate_text(rate: f64, is_bytes: bool) -> String {
    if is_bytes {
        format!("{:.3} GB/s", rate / GB)
    } else {
        format!("{}/s", grouped(rate as u64))
    }
}

fn time_text(micros: u64) -> String {
    match micros {
        0..1_000 => format!("{micros} us"),
        1_000..1_000_000 => format!("{:.1} ms", micros as f64 / 1e3),
        _ => format!("{:.2} s", micros as f64 / 1e6),
    }
}

impl Report {
    /// Prints the report as text or JSON.
    ///
    /// # Errors
    /// Standard output cannot be written.
    pub fn print(&self, context: &Context) -> Result<()> {
        if context.json {
            context.print_json(&self.json())
        } else {
            context.print(&self.text())
        }
    }

    /// The report as tables.
    pub fn text(&self) -> String {
        let head = [
            "",
            "measured",
            "best here",
            "of best",
            "CPU",
            "p50",
            "p99",
            "max",
            "datagrams",
            "switches",
            "syncs",
        ];
        let mut figures = Table::new(&head, &[1, 2, 3, 4, 5, 6, 7, 8, 9, 10]);
        for figure in &self.figures {
            let is_bytes = figure.is_bytes();
            let (best, share) = match figure.best {
                None => (String::new(), String::new()),
                Some(best) => (
                    rate_text(best, is_bytes),
                    format!("{:.0}%", 100.0 * figure.rate() / best),
                ),
            };
            let unit = if is_bytes { "s/GB" } else { "us/op" };
            let mut cells = vec![
                figure.name.clone(),
                rate_text(figure.rate(), is_bytes),
                best,
                share,
                format!("{:.2} {unit}", figure.cpu()),
                time_text(figure.latencies.p50()),
                time_text(figure.latencies.p99()),
                time_text(figure.latencies.max()),
            ];
            let (per, _) = figure.event_unit();
            cells.extend(figure.event_counts().map(|(_, _, each)| match each {
                Some(each) => format!("{each:.2}/{per}"),
                None => "-".into(),
            }));
            figures.row(cells);
        }
        let mut limits = Table::new(&["this machine, in the same run", ""], &[1]);
        for limit in &self.limits {
            limits.row(vec![
                limit.name.clone(),
                rate_text(limit.rate, limit.is_bytes),
            ]);
        }
        let mut text = format!("{}\n\n{}", self.what, figures.text());
        if !self.limits.is_empty() {
            text.push_str(&format!("\n{}", limits.text()));
        }
        for note in &self.notes {
            text.push_str(&format!("\n  {note}"));
        }
        text.push('\n');
        text
    }

    /// The report as JSON. The keys name their units.
    pub fn json(&self) -> Value {
        let figure = |figure: &Figure| {
            let mut object = json!({
                "name": figure.name,
                "seconds": figure.elapsed.as_secs_f64(),
                "best_per_second": figure.best,
                "cpu_seconds": figure.spent.seconds,
                "cpu_of_all_servers": figure.spent.has_all_servers,
                "p50_us": figure.latencies.p50(),
                "p99_us": figure.latencies.p99(),
                "max_us": figure.latencies.max(),
            });
            match figure.work {
                Work::Bytes(bytes) => {
                    object["bytes"] = bytes.into();
                    object["bytes_per_second"] = figure.rate().into();
                    object["cpu_seconds_per_gb"] = figure.cpu().into();
                }
                Work::Operations(count) => {
                    object["operations"] = count.into();
                    object["operations_per_second"] = figure.rate().into();
                    object["cpu_us_per_operation"] = figure.cpu().into();
                }
            }
            let (_, per) = figure.event_unit();
            for (name, count, each) in figure.event_counts() {
                object[name] = count.into();
                object[format!("{name}_per_{per}")] = each.into();
            }
            object
        };
        let limit = |limit: &Limit| {
            let unit = if limit.is_bytes { "bytes_per_second" } else { "operations_per_second" };
            json!({ "name": limit.name, unit: limit.rate })
        };
        json!({
            "what": self.what,
            "figures": self.figures.iter().map(figure).collect::<Vec<_>>(),
            "limits": self.limits.iter().map(limit).collect::<Vec<_>>(),
            "notes": self.notes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_shown_beside_the_hardware_limits() {
        let mut latencies = Latencies::new();
        (1..=100).for_each(|micros| latencies.record(Duration::from_micros(micros * 100)));
        let report = Report {
            what: "write".into(),
            figures: vec![Figure {
                name: "write".into(),
                work: Work::Bytes(4_000_000_000),
                elapsed: Duration::from_secs(8),
                spent: CpuTime {
                    seconds: 12.0,
                    has_all_servers: true,
                },
                events: Events {
                    datagrams: Some(64_000),
                    context_switches: Some(2_000),
                    syncs: None,
                },
                latencies,
                best: Some(1e9),
            }],
            limits: vec![Limit {
                name: "memory copy".into(),
                rate: 1e10,
                is_bytes: true,
            }],
            notes: vec!["a note".into()],
        };
        let text = report.text();
        for part in [
            "0.500 GB/s",
            "1.000 GB/s",
            "50%",
            "3.00 s/GB",
            "5.0 ms",
            "10.0 ms",
            "10.000 GB/s",
            "16.00/MB",
            "0.50/MB",
            "a note",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
        let json = report.json();
        assert_eq!(json["figures"][0]["cpu_seconds_per_gb"], 3.0);
        assert_eq!(json["figures"][0]["datagrams_per_mb"], 16.0);
        assert_eq!(json["figures"][0]["context_switches"], 2_000);
        assert_eq!(json["figures"][0].get("syncs_per_mb"), Some(&Value::Null));
        assert_eq!(json["limits"][0]["bytes_per_second"], 1e10);
    }
}
