//! A client's connection: opening it, renewing its certificate, and releasing it while idle.

mod certificate;
mod connect;
pub mod handover;
mod idle;
