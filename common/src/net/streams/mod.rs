//! The protocols on the streams of a connection: requests, bulk data and the version exchange.

pub(super) mod bulk;
pub(super) mod frames;
pub(super) mod hello;
pub(super) mod message;
pub(super) mod meta_call;
pub(super) mod request;
pub(super) mod serve;
mod write;
