//! A shard's part in transactions across shards: [`commit`] follows the protocol, [`prepared`] checks and locks the
//! part, and [`border`] runs its steps.

pub mod border;
pub mod commit;
pub mod prepared;
