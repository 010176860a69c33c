//! The read-only web dashboard that metaservers serve.
//!
//! A dashboard is a client of the cluster that holds the CA's key. It polls the leader for what all users may see, and
//! reads everything else with a certificate of the user who has logged in, so the leader checks every permission.
//! `docs/internals/interfaces/dashboard.md` has the reasons.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `server` | [`Dashboard`]: start-up, and the state that requests share |
//! | `api` | The HTTP interface: access checks, the JSON API and the embedded pages |
//! | `observer` | Polling the cluster, and the cached results |
//! | `overview` | Health, hardware, background work and events, derived without IO |
//! | `health_metrics` | The same health for Prometheus, with or without a dashboard |
//! | `connections` | Connections to the cluster on behalf of users |
//! | `logins`, `tls` | Links and sessions, and the certificate that browsers see |

mod api;
mod connections;
mod health_metrics;
mod logins;
mod observer;
mod overview;
mod server;
mod tls;

#[doc(hidden)]
pub use health_metrics::HealthMetrics;
pub use overview::Report;
pub use server::{Access, Config, Dashboard, Reporter};
pub use tls::{CertificateFiles, CertificateSource};

use quarry_common::time::Nanos;

/// Milliseconds since 1970, which is how the API states times.
fn unix_millis(time: Nanos) -> i64 {
    time.0.div_euclid(1_000_000)
}
