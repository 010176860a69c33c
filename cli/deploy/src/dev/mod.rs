//! A development cluster on this machine, in one process or under a supervisor with one process per server.

mod actions;
mod control;
mod dashboard;
mod directory;
mod gateways;
mod hdfs;
mod lock;
mod log;
mod processes;
mod readiness;
mod run;
mod s3;
mod servers;
mod stop;

pub use actions::apply;
pub use dashboard::{Port, running_dashboard};
pub use directory::{DevDir, RequestedTopology, Topology, default_dir};
pub use processes::{write_config, write_seed};
pub use run::{RunMode, detach, foreground};
pub use servers::{Action, Server};
pub use stop::{status, stop};
