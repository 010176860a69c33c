//! The periodic tasks: evicting inodes, and polling open files that no invalidation stream covers.

use crate::coherence::deadlines;
use crate::coherence::file::PageState;
use crate::state::MountState;
use fuser::Notifier;
use quarry_client::SharedFile;
use quarry_common::error::Code;
use quarry_common::ids::ShardId;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

/// The limit for snapshot inodes is the limit for live inodes divided by this.
const SNAPSHOT_DIVISOR: usize = 4;

/// Asks the kernel to evict inodes whenever it caches more than `most`. Returns if the kernel does
/// not support this.
pub async fn evict_inodes(state: Arc<MountState>, notifier: Notifier, most: usize) {
    loop {
        sleep(deadlines::HOUSEKEEPING).await;
        let mut inodes = state.inodes.eviction_candidates(most);
        let snapshots = &state.snapshots;
        inodes.extend((snapshots.inodes).eviction_candidates(most / SNAPSHOT_DIVISOR));
        if inodes.is_empty() {
            continue;
        }
        let notifier = notifier.clone();
        let pruned = spawn_blocking(move || notifier.prune(&inodes)).await;
        if let Err(error) = pruned.unwrap_or_else(|error| Err(error.into())) {
            return tracing::info!(
                "this kernel cannot evict inodes on request, only under memory pressure: {error}"
            );
        }
    }
}

/// Revalidates an open file. Returns false if the leader has not answered.
async fn poll_file(state: &MountState, file: &Arc<SharedFile>) -> bool {
    // A shared file gets no estimated size, and its appends must not delay the other files.
    let attr = if state.may_be_shared(file.inode()) {
        timeout(deadlines::POLL, file.attr_placed()).await
    } else {
        timeout(deadlines::POLL, file.attr()).await
    };
    match attr {
        // The kernel cuts some reads (splice, libaio, io_uring) at its cached size without revalidating it.
        Ok(Ok(attr)) => state.revalidate_pages(&attr).await,
        // The file is no longer readable, and its cached pages must not be either.
        Ok(Err(_)) if file.check().is_err() => state.invalidate_stale_pages(file.inode()).await,
        Ok(Err(error)) if error.code == Code::Stale => {}
        Ok(Err(_)) | Err(_) => return false,
    }
    true
}

/// Polls open files for changes while their shard has no invalidation stream, and once more when a
/// new stream starts, which does not report earlier changes.
pub async fn poll_open_files(state: Arc<MountState>) {
    // For each shard, its stream at the last poll, and when the next is due unless that stream covers all open files.
    let mut polled: HashMap<ShardId, (Option<u64>, Option<Instant>)> = HashMap::new();
    loop {
        sleep(deadlines::HOUSEKEEPING).await;
        let now = Instant::now();
        let caches = state.client.metadata_caches();
        let streams = Vec::from_iter(caches.map(|cache| (cache.shard(), cache.stream_id(now))));
        for (shard, stream) in streams {
            let (known, due_at) = polled.get(&shard).copied().unwrap_or((None, Some(now)));
            // The streams are suspended only while no file is open for reading.
            if known == stream && due_at.is_none_or(|at| now < at) || state.activity.is_suspended()
            {
                continue;
            }
            let mut is_covered = stream.is_some();
            for (_, open) in state.files.all() {
                let inode = open.file.inode();
                let has_pages = state.inodes.pages(inode) != PageState::None;
                if has_pages && inode.shard() == shard && !open.in_snapshot {
                    is_covered &= poll_file(&state, &state.file_to_read(&open)).await;
                }
            }
            polled.insert(
                shard,
                (
                    stream,
                    (!is_covered).then(|| now + deadlines::POLL_INTERVAL),
                ),
            );
        }
    }
}
