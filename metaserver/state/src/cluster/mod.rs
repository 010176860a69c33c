//! The state of the cluster as a whole: its map, accounts, certificates and keys. Shard 0 owns it, and the other
//! shards keep [`copies`].

pub mod accounts;
#[doc(hidden)]
pub mod authority;
pub mod certificates;
pub mod copies;
pub mod join;
pub mod map_state;
#[doc(hidden)]
pub mod mirrors;
#[doc(hidden)]
pub mod peer_notes;
#[doc(hidden)]
pub mod protection;
pub mod recovery;
pub mod rotation;
pub mod scrub;
#[doc(hidden)]
pub mod tokens;
