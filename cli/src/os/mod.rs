//! The local operating system: accounts, standard input, the umask, background processes and mount(8).

pub mod confirm;
#[cfg(feature = "mount")]
pub mod daemon;
#[cfg(feature = "mount")]
pub mod mount_helper;
pub mod pipeline;
pub mod stdin;
pub mod umask;

pub use quarry_command::account;
