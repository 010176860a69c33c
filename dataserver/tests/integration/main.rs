//! Integration tests of the dataserver. They share one binary, so RocksDB is linked once.

#![allow(clippy::print_stdout, clippy::print_stderr)]

mod batches;
mod fragments;
mod gc;
mod harness;
mod lifecycle;
mod pipeline;
mod repair;
mod same_host;
mod tcp;
mod unconfirmed;
