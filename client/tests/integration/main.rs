//! Integration tests of the client library. Most run against an in-memory cluster with fault injection.

mod fake;
mod promises;
mod same_host;
mod silence;
mod trees;
