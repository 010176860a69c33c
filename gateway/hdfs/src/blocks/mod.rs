//! Blocks, which are fixed ranges of a file: their ids, their tokens and the gateways that serve them.

mod id;
mod layout;
mod located;
mod nodes;
mod token;

pub(crate) use id::BlockId;
pub(crate) use layout::{BLOCK_SIZES, DEFAULT_LAYOUT, layout, layouts, reported_layout};
pub(crate) use located::{located_block, located_blocks, located_listing};
pub(crate) use nodes::{Nodes, PIPELINE_LEN, datanode_info, needs_standby, replication_for_writer};
pub(crate) use token::{Access, BlockToken, opened_version, set_opened_version};
