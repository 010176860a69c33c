//! The state of scrubbing, and the progress of a requested scrub.

mod render;
mod summary;
#[cfg(test)]
mod tests;
mod wait;

pub use render::Report;
pub use summary::stall;
pub(crate) use summary::status_section;
pub use wait::{Outcome, start_and_wait};
