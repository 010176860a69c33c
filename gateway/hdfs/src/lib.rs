//! The HDFS gateway. One process plays NameNode and DataNode for unchanged Hadoop clients.
//!
//! A [`Server`] serves Hadoop IPC and the data transfer protocol on one TCP port, through a
//! [`Client`](quarry_client::Client). It holds only caches, so a cluster can have any number of them, all active.
//! Clients authenticate with Kerberos, a [`DelegationToken`] or, where [`Config::simple`] allows it, with just a name.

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
mod sasl;
mod server;
mod users;
mod web;
mod writes;

pub use auth::kerberos::Principal;
pub use auth::{DelegationToken, Network, TOKEN_LIFETIME, TOKEN_LIFETIME_MAX, token_services};
pub use config::{Config, Kerberos, Limits, Simple, Web};
pub use peers::PROTOCOL;
pub use sasl::Protection;
pub use server::Server;
