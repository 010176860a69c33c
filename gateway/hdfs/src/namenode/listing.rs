//! Lists directories and their snapshots, a page at a time.

use super::links;
use super::names::{from_hadoop, to_hadoop};
use super::paths::{self, Found, Node};
use super::snapshots::snapshot_status;
use super::status::entry_status;
use crate::blocks;
use crate::call::Call;
use crate::error::{Class, Result};
use crate::proto::*;
use quarry_client::Client;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::gateway::{Detail, Listing};
use quarry_common::wire::meta::object::uploader;
use quarry_common::wire::meta::{Attr, FileKind, Layout};
use std::collections::HashMap;

/// Entries per response, as in HDFS.
const PAGE_ENTRIES: usize = 1_000;

/// Entries with their names, and whether more follow.
struct Page {
    entries: Vec<(Vec<u8>, Attr)>,
    more: bool,
    /// The stored layouts of all files, if they came with the entries.
    layouts: Option<HashMap<InodeId, Layout>>,
}

pub(super) async fn get_listing(
    call: &Call,
    request: GetListingRequest,
) -> Result<GetListingResponse> {
    let after = std::str::from_utf8(&request.start_after).ok();
    let after = after.and_then(from_hadoop).unwrap_or(request.start_after);
    let start = (!after.is_empty()).then_some(after.as_slice());
    let wanted = Some((start, PAGE_ENTRIES as u32));
    let node = paths::lookup_with_page(call, &request.src, Detail::Target, wanted).await?;
    let dir_list = match node {
        None => None,
        Some(Node::SnapshotFolder(directory)) => {
            Some(list_snapshots(call, &directory.attr, &after).await?)
        }
        Some(Node::Entry(mut found)) => {
            let first = found.listing.take();
            let page = match found.attr.kind {
                FileKind::Directory => read_page(call, &found, after, first).await?,
                // A file lists itself, without a name.
                _ => Page {
                    entries: vec![(Vec::new(), found.attr.clone())],
                    more: false,
                    layouts: Some([(found.attr.inode, found.layout)].into()),
                },
            };
            Some(describe(call, &found.client, page, request.need_location).await?)
        }
    };
    Ok(GetListingResponse { dir_list })
}

/// Reads the visible entries after a name. Only the last page can be empty, since clients continue from a page's last
/// name.
async fn read_page(
    call: &Call,
    directory: &Found,
    mut after: Vec<u8>,
    mut first: Option<Listing>,
) -> Result<Page> {
    let client = &directory.client;
    let inode = directory.attr.inode;
    loop {
        let start = (!after.is_empty()).then_some(after.as_slice());
        let limit = PAGE_ENTRIES as u32;
        let (page, mut layouts) = match first.take() {
            Some(Listing { page, layouts }) => (page, Some(layouts.into_iter().collect())),
            None => (client.list_page(inode, start, limit, true).await?, None),
        };
        let mut entries = Vec::with_capacity(page.entries.len());
        for entry in page.entries {
            let Some(attr) = entry.attr else {
                let path = to_hadoop(&directory.path);
                let text = format!("Permission denied: listing {path} needs execute permission");
                return Err(Class::AccessControl.error(text));
            };
            let attr = match attr.kind {
                // Unfinished S3 uploads are not data, and most users may not read them.
                _ if uploader(&entry.name).is_some() => None,
                FileKind::Symlink => {
                    // The layout of its target is not among them.
                    layouts = None;
                    Box::pin(links::listed(call, directory, &entry.name, attr)).await?
                }
                kind => paths::is_visible(kind).then_some(attr),
            };
            match attr {
                Some(attr) => entries.push((entry.name, attr)),
                None => after = entry.name,
            }
        }
        if !entries.is_empty() || !page.more {
            let more = page.more;
            return Ok(Page {
                entries,
                more,
                layouts,
            });
        }
    }
}

/// Converts a page. With locations, it may end earlier, to bound the number of blocks.
async fn describe(
    call: &Call,
    client: &Client,
    page: Page,
    is_located: bool,
) -> Result<DirectoryListing> {
    let attrs: Vec<&Attr> = page.entries.iter().map(|(_, attr)| attr).collect();
    let layouts = match &page.layouts {
        Some(stored) => (attrs.iter())
            .map(|attr| blocks::reported_layout(stored.get(&attr.inode).copied()))
            .collect(),
        None => blocks::layouts(client, &attrs).await?,
    };
    let files: Vec<_> = attrs.into_iter().zip(layouts).collect();
    let locations = if is_located && !files.is_empty() {
        blocks::located_listing(call, client, &files).await?
    } else {
        vec![None; files.len()]
    };
    let more = page.more || locations.len() < files.len();
    let mut statuses = Vec::with_capacity(locations.len());
    for (((name, _), (attr, layout)), locations) in page.entries.iter().zip(files).zip(locations) {
        statuses.push(FileStatus {
            path: to_hadoop(name).into_bytes(),
            locations,
            ..entry_status(call, client, attr, layout).await?
        });
    }
    Ok(DirectoryListing {
        partial_listing: statuses,
        // Clients only ask whether it is zero.
        remaining_entries: more.into(),
    })
}

async fn list_snapshots(call: &Call, directory: &Attr, after: &[u8]) -> Result<DirectoryListing> {
    let mut snapshots = call.client.snapshots_of(directory.inode).await?;
    snapshots.retain(|snapshot| snapshot.name.as_slice() > after);
    snapshots.sort_unstable_by(|one, other| one.name.cmp(&other.name));
    let mut statuses = Vec::new();
    for snapshot in snapshots.iter().take(PAGE_ENTRIES) {
        statuses.push(snapshot_status(call, directory, snapshot));
    }
    Ok(DirectoryListing {
        partial_listing: statuses,
        remaining_entries: (snapshots.len() > PAGE_ENTRIES).into(),
    })
}
