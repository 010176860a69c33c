//! Commands that set up and run servers and gateways.

#[cfg(feature = "servers")]
pub mod cluster;
#[cfg(feature = "servers")]
pub mod config;
#[cfg(feature = "csi")]
pub mod csi;
#[cfg(feature = "servers")]
pub mod dataserver;
#[cfg(feature = "servers")]
pub mod dev;
#[cfg(any(feature = "hdfs", feature = "nbd", feature = "s3"))]
pub mod gateway;
#[cfg(feature = "servers")]
pub mod join_token;
#[cfg(feature = "servers")]
pub mod metaserver;
#[cfg(feature = "servers")]
pub mod switches;
