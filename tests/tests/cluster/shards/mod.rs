//! Clusters with several metadata shards.

pub(super) mod clients;
pub(super) mod commit_model;
pub(super) mod data;
pub(super) mod hosting;
pub(super) mod reads;
