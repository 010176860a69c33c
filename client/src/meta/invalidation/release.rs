//! Returns the registrations of evicted items to the leader.
//!
//! Every item that the client relies on must stay registered. A reply that the leader builds after an offer withdraws its
//! items from that offer. An earlier reply has either been cached by the time the offer is answered, and then the client
//! keeps its items, or it is never cached.

use crate::meta::cache::{InvalidationHandler, Item};
use crate::meta::older_leader::Support;
use crate::meta::{MetaLink, unexpected};
use quarry_common::error::{Code, Result};
use quarry_common::wire::meta::{Changes, MetaBody, MetaReply, Release, SEARCH_RIGHT};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// How often an empty queue is checked.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The pause after a return, which limits a client to 100,000 items per second.
const PAUSE: Duration = Duration::from_millis(20);

/// The timeout of each step.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Returns registrations until the future is dropped. Cancel-safe.
pub(super) async fn run(meta: &MetaLink, handler: &dyn InvalidationHandler) {
    let support = Support::default();
    loop {
        let mut items = meta.cache.evicted.take(Release::ITEMS_MAX);
        let is_last = items.len() < Release::ITEMS_MAX;
        items.retain(|(inode, name)| !meta.cache.entries().holds(*inode, name.as_deref()));
        items.retain(|item| !is_used(handler, item));
        if !items.is_empty() && support.is_likely() {
            match Box::pin(release(meta, handler, items)).await {
                Ok(count) => tracing::debug!(count, "returned cache registrations"),
                Err(error) if error.code == Code::NotSupported => support.handle_refused(),
                Err(error) => tracing::debug!(%error, "cannot return cache registrations"),
            }
            sleep(PAUSE).await;
        }
        if is_last { sleep(CHECK_EVERY).await } else { tokio::task::yield_now().await }
    }
}

/// The names that the handler has cached in a directory depend on the right to search it.
fn is_used(handler: &dyn InvalidationHandler, (inode, name): &Item) -> bool {
    name.as_deref().is_none_or(|name| name == SEARCH_RIGHT) && handler.uses(*inode)
}

/// Returns those of `items` that are still unused once the leader has the offer, and counts them.
async fn release(
    meta: &MetaLink,
    handler: &dyn InvalidationHandler,
    items: Vec<Item>,
) -> Result<usize> {
    let call = |step| meta.call(None, MetaBody::Release(step), Instant::now() + TIMEOUT);
    let MetaReply::Offered(offer) = call(Release::Offer(listed(&items))).await? else {
        return Err(unexpected("the number of an offer"));
    };
    let (released, kept): (Vec<_>, Vec<_>) = items.into_iter().partition(|item| {
        // The handler is asked last, when it can no longer get the item from the cache.
        let is_released = meta.cache.entries_mut().release(item.0, item.1.as_deref());
        is_released && !is_used(handler, item)
    });
    handler.release(listed(&released).names).await;
    let kept = listed(&kept);
    call(Release::Confirm { offer, kept }).await?;
    Ok(released.len())
}

fn listed(items: &[Item]) -> Changes {
    let mut list = Changes::default();
    for (inode, name) in items {
        match name {
            Some(name) => list.names.push((*inode, name.to_vec())),
            None => list.inodes.push(*inode),
        }
    }
    list
}
