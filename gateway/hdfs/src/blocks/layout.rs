//! The block size and replication that are reported for a file.

use crate::error::Result;
use quarry_client::Client;
use quarry_common::ids::InodeId;
use quarry_common::limits::CHUNK_LEN_MAX;
use quarry_common::wire::meta::{Attr, FileKind, Layout};
use std::ops::RangeInclusive;

/// The layout of a file that was not created through a gateway. No extent crosses the borders of these blocks.
pub(crate) const DEFAULT_LAYOUT: Layout = Layout {
    block_size: CHUNK_LEN_MAX as u64,
    replication: 3,
};

/// From one checksummed piece to a terabyte.
pub(crate) const BLOCK_SIZES: RangeInclusive<u64> = 512..=1 << 40;

/// Returns the layout for a stored one. Users can write any numbers into the attribute.
pub(crate) fn reported_layout(stored: Option<Layout>) -> Layout {
    let valid = stored.filter(|layout| BLOCK_SIZES.contains(&layout.block_size));
    valid.unwrap_or(DEFAULT_LAYOUT)
}

fn may_have_layout(attr: &Attr) -> bool {
    attr.kind == FileKind::File && attr.has_xattrs
}

/// Returns the layout of each inode in the client's view, with at most one request.
pub(crate) async fn layouts(client: &Client, attrs: &[&Attr]) -> Result<Vec<Layout>> {
    let inodes: Vec<InodeId> = attrs
        .iter()
        .filter(|attr| may_have_layout(attr))
        .map(|attr| attr.inode)
        .collect();
    let mut stored = client.layouts(&inodes).await?.into_iter();
    let layouts = attrs.iter().map(|attr| {
        let layout = may_have_layout(attr).then(|| stored.next().flatten());
        reported_layout(layout.flatten())
    });
    Ok(layouts.collect())
}

/// Returns the layout of one inode in the client's view.
pub(crate) async fn layout(client: &Client, attr: &Attr) -> Result<Layout> {
    let mut found = layouts(client, &[attr]).await?;
    Ok(found.pop().unwrap_or(DEFAULT_LAYOUT))
}
