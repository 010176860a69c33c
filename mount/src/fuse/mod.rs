//! Adapters for the FUSE protocol: attributes, error numbers and interrupts.

pub mod attributes;
pub mod device;
pub mod errno;
pub mod interrupts;
mod order;
pub mod pending;
