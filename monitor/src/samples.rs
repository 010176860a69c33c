//! The values of one scrape, and their encoding in Prometheus's text format.

use crate::Histogram;
use crate::catalog::Metric;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::time::Duration;

type Labels = Vec<(&'static str, String)>;

/// The value of one time series.
#[derive(Clone, Debug)]
pub enum Value {
    /// A count, a size, or 0 or 1 for a condition.
    Integer(u64),
    /// A number of seconds.
    Float(f64),
    /// A distribution of durations.
    Histogram(Box<Histogram>),
}

impl From<u64> for Value {
    fn from(number: u64) -> Value {
        Value::Integer(number)
    }
}

impl From<u32> for Value {
    fn from(number: u32) -> Value {
        Value::Integer(number.into())
    }
}

impl From<usize> for Value {
    fn from(number: usize) -> Value {
        Value::Integer(number as u64)
    }
}

impl From<bool> for Value {
    fn from(condition: bool) -> Value {
        Value::Integer(condition.into())
    }
}

impl From<f64> for Value {
    fn from(number: f64) -> Value {
        Value::Float(number)
    }
}

impl From<Duration> for Value {
    fn from(duration: Duration) -> Value {
        Value::Float(duration.as_secs_f64())
    }
}

impl From<Histogram> for Value {
    fn from(histogram: Histogram) -> Value {
        Value::Histogram(Box::new(histogram))
    }
}

/// The values of one scrape, grouped by metric as the text format requires.
#[derive(Debug, Default)]
pub struct Samples {
    families: BTreeMap<&'static str, (&'static Metric, BTreeMap<Labels, Value>)>,
    failures: u64,
}

/// Writes values that share a set of labels.
#[derive(Debug)]
pub struct Series<'a> {
    samples: &'a mut Samples,
    labels: Labels,
}

impl Series<'_> {
    /// Adds a label. Its values must be bounded: a disk or an operation, never a path or a user.
    pub fn with(&mut self, name: &'static str, value: impl Display) -> Series<'_> {
        self.with_optional(name, Some(value))
    }

    /// Adds a label if it has a value.
    pub fn with_optional(&mut self, name: &'static str, value: Option<impl Display>) -> Series<'_> {
        let mut labels = self.labels.clone();
        labels.extend(value.map(|value| (name, value.to_string())));
        Series {
            samples: &mut *self.samples,
            labels,
        }
    }

    /// Sets the value of a metric for these labels.
    pub fn set(&mut self, metric: &'static Metric, value: impl Into<Value>) {
        let family = self.samples.family(metric);
        family.insert(self.labels.clone(), value.into());
    }
}

impl Samples {
    /// Returns a writer without labels.
    pub fn series(&mut self) -> Series<'_> {
        Series {
            samples: self,
            labels: Labels::new(),
        }
    }

    /// Logs and counts that a part of the scrape is missing, so that an alert can tell this from good health.
    pub fn fail(&mut self, part: &str, cause: impl Display) {
        tracing::warn!("cannot collect the metrics of {part}: {cause}");
        self.failures += 1;
    }

    /// The number of missing parts.
    pub(crate) fn failures(&self) -> u64 {
        self.failures
    }

    pub(crate) fn merge(&mut self, other: Samples) {
        self.failures += other.failures;
        for (metric, series) in other.families.into_values() {
            self.family(metric).extend(series);
        }
    }

    /// Encodes all values in the text format, version 0.0.4.
    ///
    /// # Errors
    /// The encoder rejects a value.
    pub fn encode(self) -> Result<String, fmt::Error> {
        let mut registry = Registry::default();
        let mut text = String::new();
        registry.register_collector(Box::new(self));
        prometheus_text::encode(&mut text, &registry)?;
        Ok(text)
    }

    fn family(&mut self, metric: &'static Metric) -> &mut BTreeMap<Labels, Value> {
        let entry = self.families.entry(metric.name);
        &mut entry.or_insert_with(|| (metric, BTreeMap::new())).1
    }
}

impl Collector for Samples {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for (metric, series) in self.families.values() {
            // The encoder appends the suffix of counters itself.
            let name = metric.name.strip_suffix("_total").unwrap_or(metric.name);
            let mut family =
                encoder.encode_descriptor(name, metric.help.trim(), None, metric.kind)?;
            for (labels, value) in series {
                encode_value(family.encode_family(labels)?, metric.kind, value)?;
            }
        }
        Ok(())
    }
}

fn encode_value(mut out: MetricEncoder<'_>, kind: MetricType, value: &Value) -> fmt::Result {
    match (kind, value) {
        (_, Value::Histogram(histogram)) => out.encode_histogram::<NoLabelSet>(
            histogram.sum().as_secs_f64(),
            histogram.count(),
            &histogram.buckets(),
            None,
        ),
        (MetricType::Counter, Value::Integer(number)) => {
            out.encode_counter::<NoLabelSet, u64, f64>(number, None)
        }
        (MetricType::Counter, Value::Float(number)) => {
            out.encode_counter::<NoLabelSet, f64, f64>(number, None)
        }
        (_, Value::Integer(number)) => out.encode_gauge(number),
        (_, Value::Float(number)) => out.encode_gauge(number),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog;

    #[test]
    fn merged_sources_share_one_header_per_metric_and_labels_are_escaped() {
        let mut all = Samples::default();
        for (server, bytes) in [("a\"\\\n", 7u64), ("b", 8)] {
            let mut samples = Samples::default();
            let mut out = samples.series();
            out.with("server", server)
                .set(&catalog::DATASERVER_READ_BYTES, bytes);
            out.set(&catalog::READY, true);
            all.merge(samples);
        }
        let text = all.encode().unwrap();
        let lines = text.lines().filter(|line| !line.starts_with("# HELP "));
        assert_eq!(
            lines.collect::<Vec<_>>(),
            [
                "# TYPE quarry_dataserver_read_bytes_total counter",
                r#"quarry_dataserver_read_bytes_total{server="a\"\\\n"} 7"#,
                r#"quarry_dataserver_read_bytes_total{server="b"} 8"#,
                "# TYPE quarry_ready gauge",
                "quarry_ready 1",
            ]
        );
    }
}
