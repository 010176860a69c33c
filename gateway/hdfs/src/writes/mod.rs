//! The NameNode calls that write files: opening them, naming blocks and pipelines, and leases.
//!
//! The only state of a write is the file's lease in the metaserver. Blocks and pipelines are computed from it, so each
//! call can go to another gateway, and repeating one changes nothing.

mod leases;
mod open;
mod pipeline;
mod recent;

pub(crate) use leases::{
    complete, ensure_closed, fsync, is_file_closed, own_lease, recover_lease, renew_lease,
};
pub(crate) use open::{append, create};
pub(crate) use pipeline::{
    abandon_block, add_block, get_additional_datanode, get_replica_visible_length,
    report_bad_blocks, update_block_for_pipeline, update_pipeline,
};
pub(crate) use recent::RecentLeases;
