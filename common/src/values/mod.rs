//! Values as users type and read them: sizes, durations, times, retention rules and counters.

pub mod counter;
pub mod duration;
pub mod filter;
pub mod pattern;
pub mod repository;
pub mod retention;
pub mod size;
pub mod time;
pub mod typed;
