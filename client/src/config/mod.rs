//! Client configuration: the client file, which names a cluster and a user, and the connection options.

pub mod client_file;
pub(crate) mod known_servers;
pub mod options;
pub(crate) mod origins;
