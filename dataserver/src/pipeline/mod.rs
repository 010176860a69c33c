//! The write path: a chunk passes along a pipeline through every member of its placement group.
//!
//! [`admit`] decides whether to accept a write. [`core`] is the state machine of one hop, and
//! [`hop`] drives it with streams and a disk. [`small`] handles chunks that fit in one message.
//! [`batch`] handles small chunks that the client sends to every member itself.

pub mod admit;
pub mod batch;
pub mod core;
pub mod hop;
pub(crate) mod rotation;
pub mod small;
