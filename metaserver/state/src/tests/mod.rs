//! Tests of the crate as a whole.

mod consistency;
pub(crate) mod determinism;
mod failed_reads;
mod layers;
