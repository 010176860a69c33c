//! Prometheus metrics, health checks and the bounded HTTP server behind them.
//!
//! A server, gateway or mount implements [`Source`] and runs [`publish`] as one of its tasks. An [`Exporter`] asks every
//! source of its process for [`Samples`] on each scrape. Between scrapes only [`RequestMetrics`] and [`Counter`]s are
//! updated. [`catalog`] defines every metric.
//!
//! The gateways and the HTTP server accept their connections through [`tcp`], and reload certificates through `tls`.

pub mod catalog;
mod counter;
mod exporter;
#[doc(hidden)]
pub mod gateway;
mod histogram;
pub mod http;
mod process;
mod registry;
mod requests;
mod runbooks;
mod samples;
mod server;
pub mod tcp;
#[doc(hidden)]
pub mod tls;

pub use counter::Counter;
pub use exporter::Exporter;
pub use histogram::Histogram;
#[doc(hidden)]
pub use registry::publish_auxiliary;
pub use registry::{Source, publish};
pub use requests::RequestMetrics;
pub use samples::{Samples, Series, Value};
pub use server::collect_server;

/// A boxed future that can move between threads.
pub type BoxFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;
