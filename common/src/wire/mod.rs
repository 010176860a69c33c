//! All messages between roles. They are encoded with bincode (see [`crate::codec`]), except for bulk data
//! frames, whose byte layout is in [`data::frame`].

mod bounds;
#[doc(hidden)]
pub mod capacity;
pub mod data;
#[doc(hidden)]
pub mod health;
pub mod meta;
#[doc(hidden)]
pub mod origin;
mod revision;

pub use revision::Revision;
