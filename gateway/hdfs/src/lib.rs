//! The HDFS gateway. One process plays NameNode and DataNode for unchanged Hadoop clients.
//!
//! A [`Server`] serves Hadoop IPC and the data transfer protocol on one TCP port, through a
//! [`Client`](quarry_client::Client). It holds only caches, so a cluster can have any number of them, all active.
//! Clients authenticate with a [`DelegationToken`] or, where [`Config::simple`] allows it, with just a name.

mod auth;
mod blocks;
mod call;
mod config;
mod datanode;
mod error;
mod gateway;
mod ipc;
mod listener;
mod namenode;
mod peers;
pub mod proto;
mod reload;
mod server;
mod users;
mod writes;

pub use auth::{DelegationToken, Network, TOKEN_LIFETIME, TOKEN_LIFETIME_MAX, token_services};
pub use config::{Config, Limits, Simple};
pub use peers::PROTOCOL;
pub use server::Server;
