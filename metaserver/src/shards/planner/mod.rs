//! Runs the operations that span shards.
//!
//! The leader that receives such an operation plans it: it runs the ordinary code of the operation as a dry run over
//! the records of all shards, and fetches those of other shards as the run needs them. The run yields the reply, the
//! steps for each shard, and the facts that it relied on. The [commit protocols](crate::shards::commit) then apply the steps
//! in all participants or in none. If a fact no longer holds by then, the leader plans again.

mod facts;
mod fetch;
mod hints;
mod ids;
mod leader;
mod message;
mod plan;
mod quotas;
mod reply;
mod shadows;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
mod view;

pub use fetch::{Fetched, Want};
pub use leader::{Leader, Mutation, Planner};
pub use message::{Request, Response, handle};
pub(crate) use quotas::forecast;
