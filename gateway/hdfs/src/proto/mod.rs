//! The protocol buffer messages of Hadoop that the gateway uses. Fields that it never reads or sets are left out.
//!
//! They are proto2: Java refuses a message that lacks a required field. A field of an enumeration is an `i32`, and a
//! comment names the enumeration and any default.
#![expect(
    missing_docs,
    reason = "the messages are those of Hadoop, under the same names"
)]

mod attributes;
mod cluster;
mod ipc;
mod namespace;
mod schema;
mod security;
mod snapshots;
mod tools;
mod transfer;
mod types;
mod writes;

pub use attributes::*;
pub use cluster::*;
pub use ipc::*;
pub use namespace::*;
pub use schema::Declaration;
pub use snapshots::*;
pub use transfer::*;
pub use types::*;
pub use writes::*;
#[doc(hidden)]
pub use {security::*, tools::*};

/// Describes all messages and enumerations.
pub fn declarations() -> Vec<Declaration> {
    [
        attributes::MESSAGES,
        attributes::ENUMERATIONS,
        cluster::MESSAGES,
        cluster::ENUMERATIONS,
        ipc::MESSAGES,
        ipc::ENUMERATIONS,
        namespace::MESSAGES,
        security::MESSAGES,
        security::ENUMERATIONS,
        snapshots::MESSAGES,
        tools::MESSAGES,
        transfer::MESSAGES,
        transfer::ENUMERATIONS,
        types::MESSAGES,
        types::ENUMERATIONS,
        writes::MESSAGES,
        writes::ENUMERATIONS,
    ]
    .concat()
}
