//! Messages about the servers, their upgrade and the recovery of the metadata.

#[doc(hidden)]
pub mod faults;
pub(super) mod leader;
#[doc(hidden)]
pub mod protection;
pub mod recovery;
pub mod servers;
pub mod upgrade;
#[doc(hidden)]
mod worker_updates;
pub mod workers;
