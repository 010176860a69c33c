//! Commands that operate a running cluster.

pub mod access;
pub mod health;
pub mod storage;
pub mod upgrade;
