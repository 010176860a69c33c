//! Erasure coding: pools, conversion, reads and repair.

mod pools;
mod reads;
mod repair;
