//! Compares one page of a group's listing with the disk, and records when all its pages have been compared.

use super::{Group, is_active};
use crate::disk::Disk;
use crate::gc::pg_count;
use crate::node::Node;
use quarry_common::Result;
use quarry_common::ids::{ChunkId, Epoch};
use quarry_common::map::hash_of;
use std::collections::{HashMap, HashSet};
use std::ops::{Range, RangeInclusive};

/// The origin of a listing.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Source {
    /// The leader, which lists each shard's chunks in turn.
    Leader,
    /// Another member, which lists the chunks of all shards together.
    Peer,
}

/// A shard and an order.
type Position = (u32, u64);

const START: Position = (0, 0);
const END: Position = (u32::MAX, 0);

/// The position of a chunk or cursor. Sequence number 0 stands for the start of a shard.
fn position(source: Source, chunk: ChunkId) -> Position {
    let order = hash_of(chunk).reverse_bits();
    match source {
        Source::Leader if chunk.sequence() == 0 => (chunk.shard().0, 0),
        Source::Leader => (chunk.shard().0, order),
        Source::Peer => (0, order),
    }
}

/// The positions that a page covers. The last page also covers the shards that a restore has undone.
fn span(source: Source, from: Option<ChunkId>, next: Option<ChunkId>) -> Range<Position> {
    let position = |chunk| position(source, chunk);
    from.map_or(START, position)..next.map_or(END, position)
}

/// The orders that the chunks in a span can have.
fn orders(span: &Range<Position>) -> RangeInclusive<u64> {
    if span.start.0 == span.end.0 {
        span.start.1..=span.end.1
    } else {
        0..=u64::MAX
    }
}

/// The state that a disk's comparisons share with its collector.
#[derive(Default)]
pub struct Listings {
    /// The epoch at which each unfinished comparison began, and the position that it has reached without a gap.
    running: HashMap<(Group, Source), (Epoch, Position)>,
    /// Whether replicas became unconfirmed again since the last report began.
    pub(in crate::gc) has_findings: bool,
    /// Whether confirmations or comparisons were recorded since the index was flushed.
    pub(in crate::gc) is_unsaved: bool,
}

impl Listings {
    /// Records a compared page. If it completes a comparison, returns the epoch at which that began.
    fn advance(
        &mut self,
        listing: (Group, Source),
        epoch: Epoch,
        span: &Range<Position>,
    ) -> Option<Epoch> {
        if span.start == START {
            self.running.insert(listing, (epoch, START));
        }
        let (_, reached) = self.running.get_mut(&listing)?;
        if span.contains(reached) {
            *reached = span.end;
        }
        if *reached < END {
            return None;
        }
        self.running.remove(&listing).map(|(began, _)| began)
    }
}

/// A page of a group's listing.
pub struct Page {
    source: Source,
    group: Group,
    from: Option<ChunkId>,
    epoch: Epoch,
    pg_count: u32,
}

impl Page {
    /// Must be called before the page is requested, so that the listing is at least as new as the map.
    pub fn begin(node: &Node, group: Group, from: Option<ChunkId>) -> Page {
        let map = node.membership.map();
        Page {
            source: Source::Leader,
            group,
            from,
            epoch: map.epoch,
            pg_count: pg_count(&map, group.0),
        }
    }

    /// This page in another member's listing.
    pub(super) fn of_peer(self) -> Page {
        let source = Source::Peer;
        Page { source, ..self }
    }

    /// Makes the disk's replicas before the cursor `next` unconfirmed, unless they are `listed`.
    ///
    /// # Errors
    /// Those of the disk.
    pub async fn compare(
        self,
        node: &Node,
        disk: &Disk,
        listed: Vec<ChunkId>,
        next: Option<ChunkId>,
    ) -> Result<()> {
        if !is_active(disk) || self.group.1.0 >= self.pg_count {
            return Ok(());
        }
        let mut listings = node.comparisons.of(disk).lock_owned().await;
        let map = node.membership.map();
        let work = move |disk: &Disk| {
            let pool = self.group.0;
            let pg = (self.group.1, self.pg_count);
            let span = span(self.source, self.from, next);
            let listed = HashSet::<ChunkId>::from_iter(listed);
            let is_unlisted =
                |chunk| span.contains(&position(self.source, chunk)) && !listed.contains(&chunk);
            for stored in disk.stored_pools(&map, pool)? {
                listings.has_findings |=
                    disk.tracking()
                        .unconfirm(stored, pg, &orders(&span), is_unlisted)?;
            }
            if let Some(began) = listings.advance((self.group, self.source), self.epoch, &span) {
                disk.tracking().set_compared(pool, pg, began)?;
                listings.is_unsaved = true;
            }
            Ok(())
        };
        node.turns.take(disk, work).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::{PgId, PoolId, Slot};

    /// The pages of a listing over three shards.
    fn spans() -> Vec<Range<Position>> {
        let at = |shard, sequence| Some(ChunkId::new(Slot(shard), sequence));
        let cursors = [None, at(0, 7), at(1, 0), at(2, 0), at(2, 9), None];
        cursors
            .windows(2)
            .map(|pair| span(Source::Leader, pair[0], pair[1]))
            .collect()
    }

    #[test]
    fn each_chunk_is_on_exactly_one_page_even_if_its_shard_is_unknown() {
        for shard in 0..5 {
            for sequence in 1..100 {
                let (at, mut pages) = (
                    position(Source::Leader, ChunkId::new(Slot(shard), sequence)),
                    spans(),
                );
                pages.retain(|span| span.contains(&at) && orders(span).contains(&at.1));
                assert_eq!(pages.len(), 1, "{shard} {sequence}");
            }
        }
    }

    #[test]
    fn a_comparison_needs_every_page_and_counts_from_the_first() {
        let (mut listings, spans) = (Listings::default(), spans());
        let pages = [4, 0, 1, 3, 4, 0, 1, 1, 2, 3, 4].into_iter().zip(0..);
        let ends = pages.filter_map(|(page, epoch)| {
            listings.advance(
                ((PoolId(1), PgId(0)), Source::Leader),
                Epoch(epoch),
                &spans[page],
            )
        });
        assert_eq!(ends.collect::<Vec<_>>(), [Epoch(5)]);
    }
}
