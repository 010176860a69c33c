//! Tracks what each client has cached, in order to invalidate it on a change. This is bounded soft state of the leader.
//!
//! Each inode or name in a reply to a client with an invalidation stream becomes an *interest* of that client. The
//! interest ends when the client acknowledges an invalidation for it: the client has then dropped the entry, and must
//! read it again. A mutation is answered only after every interested client has acknowledged it or dropped its cache. A
//! mutation also waits for invalidations of the same item that are still in flight.
//!
//! A client trusts its cache until it learns that its stream has ended, or its lease expires. The leader therefore first
//! *revokes* a stream that it wants to end: mutations still wait for it, but its lease is no longer extended.

mod adoption;
mod budget;
mod ordering;
mod reclaim;

pub(crate) use budget::Budget;

use self::ordering::{AckGuard, Evictions, Renames};
use self::reclaim::Offer;
use quarry_common::ids::{InodeId, RequestNumber, SessionId};
use quarry_common::limits::{INVALIDATION_LEASE, INVALIDATION_TIMEOUT};
use quarry_common::wire::meta::{ALL_NAMES, Changes, FileKind, Push, PushReply, Shown, Watched};
use quarry_metaserver_state::engine::txn::{AppliedCommand, Touched};
use quarry_metaserver_state::format::keys;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use xxhash_rust::xxh3::xxh3_64;

/// The time after a client's last answered ping by which its lease has expired and it has had time to drop its cache.
pub(crate) const CACHE_DROPPED_AFTER: Duration =
    INVALIDATION_LEASE.saturating_add(Duration::from_millis(100));

/// The number of recent changes kept for reads in flight: 100 ms at the highest rate of change.
const RECENT_MAX: usize = 1 << 14;

/// A client that has received no cacheable item for this long is idle. Its cache is evicted before that of a busy
/// client.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// Identifies an invalidation stream. Ids are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InvalidationStreamId(pub u64);

/// Identifies a mutation by its session and request number.
type Request = (SessionId, RequestNumber);

/// An inode id or the hash of a name. A collision is rare, and costs one extra message.
type Key = u64;

/// Completes when all clients have acknowledged the invalidations of a mutation.
pub type InvalidationsAcked = watch::Receiver<()>;

fn key_of_inode(inode: InodeId) -> Key {
    inode.0
}

fn key_of_name(dentry: &[u8]) -> Key {
    xxh3_64(dentry)
}

/// All invalidation streams, and the inodes and names that each client may have cached.
#[derive(Debug, Default)]
pub struct InvalidationTable {
    watches: HashMap<InvalidationStreamId, InvalidationStream>,
    last: u64,
    /// The streams to notify when an item changes. Entries of ended streams are removed lazily.
    interests: BTreeSet<(Key, InvalidationStreamId)>,
    /// The number of queued or unacknowledged invalidations per item and stream. The client may still use its cached
    /// copy, so a further change of the item must wait for it too.
    unacked_keys: BTreeMap<(Key, InvalidationStreamId), u32>,
    /// The number of interests of open streams.
    live: usize,
    /// The number of interests that revoked streams had. They do not count against the budget.
    revoked: usize,
    budget: Budget,
    /// Where the sweep for the entries of ended streams continues.
    sweep_from: Option<Interest>,
    /// The change counter. `recent` holds the keys of the latest changes.
    changed: u64,
    recent: VecDeque<Key>,
    renames: Renames,
    /// The mutations in flight.
    in_flight: HashMap<Request, InFlight>,
    /// `Some` while cache leases from the previous leader may be valid. This leader does not know the contents of those
    /// caches, so these guards delay the replies to all changes.
    of_last_leader: Option<Vec<AckGuard>>,
    /// Until when clients may use the caches that this metaserver stopped tracking when it lost the leadership.
    untracked_until: Option<Instant>,
}

#[derive(Debug)]
struct InvalidationStream {
    /// Wakes the task that writes to the stream.
    wake: Arc<Notify>,
    /// The number of its interests, or the number that it had when it was revoked.
    interests: usize,
    is_revoked: bool,
    /// The client does not understand [`ALL_NAMES`].
    is_old: bool,
    /// When the client first sent a message after it last received a cacheable item.
    quiet_since: Option<Instant>,
    /// Whether the client has kept pinging for [`IDLE_AFTER`] since then.
    is_idle: bool,
    pong: Option<u64>,
    offer: Option<Offer>,
    evictions: Evictions,
    /// The unsent invalidations. `out_since` is when the oldest was queued, and `waiting` has their mutations' guards.
    out: Changes,
    out_since: Option<Instant>,
    waiting: Vec<AckGuard>,
    /// The sequence number of the last message sent.
    sent: u64,
    /// The messages that the client has not acknowledged, oldest first.
    unacked: VecDeque<UnackedMessage>,
}

#[derive(Debug)]
struct UnackedMessage {
    number: u64,
    sent_at: Instant,
    /// The items that the message invalidates.
    keys: Vec<Key>,
    /// The mutations wait until these guards are dropped.
    _waiting: Vec<AckGuard>,
}

/// A mutation in flight, which the client may retry meanwhile.
#[derive(Debug, Default)]
struct InFlight {
    askers: u32,
    watch: Option<InvalidationStreamId>,
    /// The change counter just after the mutation was applied. `None` if it was not applied while registered here.
    ran_at: Option<u64>,
    /// The changed items that the requesting client may have cached.
    here: Changes,
    /// The keys of `here`. The first reply ends these interests, except for the items that it contains again.
    left: Vec<Key>,
    acked: Option<InvalidationsAcked>,
}

impl InvalidationStream {
    fn is_overdue(&self, now: Instant) -> bool {
        let sent = self.unacked.front().map(|unacked| unacked.sent_at);
        let oldest = [sent, self.out_since, self.evictions.oldest()];
        let oldest = oldest.into_iter().flatten().min();
        oldest.is_some_and(|since| now.saturating_duration_since(since) > INVALIDATION_TIMEOUT)
    }
}

/// A stream that has neither ended nor been revoked.
fn served(
    streams: &mut HashMap<InvalidationStreamId, InvalidationStream>,
    id: InvalidationStreamId,
) -> Option<&mut InvalidationStream> {
    streams.get_mut(&id).filter(|stream| !stream.is_revoked)
}

/// Adds a changed item to a list of invalidations.
fn note(changes: &mut Changes, touched: &Touched) {
    match touched {
        Touched::Inode(inode) => changes.inodes.push(*inode),
        Touched::Name(key) => {
            // Parsing cannot fail, because all these keys come from `keys::dentry`.
            if let Ok((parent, name)) = keys::parse_dentry(key) {
                changes.names.push((parent, name.to_vec()));
            }
        }
    }
}

impl InvalidationTable {
    pub(crate) fn stream_count(&self) -> usize {
        self.watches.len()
    }

    /// Opens an invalidation stream. `wake` is notified when there is a message to send.
    pub fn open(&mut self, wake: Arc<Notify>) -> InvalidationStreamId {
        self.last += 1;
        let watch = InvalidationStream {
            wake,
            interests: 0,
            is_revoked: false,
            is_old: false,
            quiet_since: None,
            is_idle: false,
            pong: None,
            offer: None,
            evictions: Evictions::default(),
            out: Changes::default(),
            out_since: None,
            waiting: Vec::new(),
            sent: 0,
            unacked: VecDeque::new(),
        };
        self.watches.insert(InvalidationStreamId(self.last), watch);
        InvalidationStreamId(self.last)
    }

    /// Stops serving a stream. Mutations wait for it until [`InvalidationTable::end`].
    pub(crate) fn revoke(&mut self, watch: InvalidationStreamId) {
        if let Some(stream) = served(&mut self.watches, watch) {
            stream.is_revoked = true;
            self.live -= stream.interests;
            self.revoked += stream.interests;
            stream.wake.notify_one();
        }
    }

    /// Ends a stream whose client has dropped its cache. Mutations stop waiting for its acknowledgements.
    pub fn end(&mut self, watch: InvalidationStreamId) {
        self.revoke(watch);
        if let Some(ended) = self.watches.remove(&watch) {
            self.revoked -= ended.interests;
            let sent = ended.unacked.into_iter().flat_map(|message| message.keys);
            for key in sent.chain(keys_of(&ended.out)) {
                self.unacked_keys.remove(&(key, watch));
            }
        }
        debug_assert!(
            !self.watches.is_empty() || (self.live, self.revoked) == (0, 0),
            "ended streams count nothing against the budget"
        );
        self.reclaim(0);
    }

    /// Ends all streams when this metaserver loses the leadership, and notes how long their leases may last.
    pub(crate) fn handle_deposed(&mut self, now: Instant) {
        if !self.watches.is_empty() || self.of_last_leader.is_some() {
            self.untracked_until = Some(now + CACHE_DROPPED_AFTER);
        }
        self.end_all();
    }

    /// How much longer every reply to a change must wait after a loss of the leadership, if at all.
    pub(crate) fn untracked_for(&self, now: Instant) -> Option<Duration> {
        self.untracked_until?.checked_duration_since(now)
    }

    /// Ends all streams.
    pub fn end_all(&mut self) {
        for watch in take(&mut self.watches).into_values() {
            watch.wake.notify_one();
        }
        let last = self.last;
        let changed = self.changed;
        self.live = 0;
        self.reclaim(0);
        *self = InvalidationTable {
            budget: take(&mut self.budget),
            last,
            changed,
            untracked_until: self.untracked_until,
            ..InvalidationTable::default()
        };
    }

    /// Starts to delay the replies to mutations, because clients may still hold cache leases from the previous leader.
    pub fn handle_lead(&mut self) {
        self.of_last_leader = Some(Vec::new());
    }

    /// Releases the delayed replies once the previous leader's cache leases have expired.
    pub fn handle_last_leader_over(&mut self) {
        self.of_last_leader = None;
    }

    /// The change counter. Read it before taking a view of the state, and pass it to
    /// [`InvalidationTable::handle_shown`].
    pub fn point(&self) -> u64 {
        self.changed
    }

    /// Registers a stream's interest in the items of a reply, whose view of the state was taken after `point`.
    ///
    /// Returns the items that the client must not cache, or `None` if the stream has ended. They include all items that
    /// may have changed since `point`: such a change preceded the interest, so it may have sent no invalidation.
    pub fn handle_shown(
        &mut self,
        watch: InvalidationStreamId,
        point: u64,
        shown: &[Shown<'_>],
    ) -> Option<Changes> {
        let since = usize::try_from(self.changed - point).unwrap_or(usize::MAX);
        let all_known = since <= self.recent.len();
        let first = self.recent.len().saturating_sub(since);
        let fresh: HashSet<Key> = self.recent.range(first..).copied().collect();
        let known = served(&mut self.watches, watch)?;
        if !shown.is_empty() {
            (known.quiet_since, known.is_idle) = (None, false);
        }
        // A client treats a cached directory as complete if it has as many names as the attributes count. The
        // attributes must therefore not be newer than the names, which they could be while invalidations are
        // outstanding.
        let is_behind = !(known.out.is_empty() && known.unacked.is_empty());
        let mut changes = Changes::default();
        // The last directory whose `ALL_NAMES` was registered.
        let mut registered_dir = None;
        for thing in shown {
            let is_ahead = match thing {
                Shown::Inode(_, Some(attr)) => is_behind && attr.kind == FileKind::Directory,
                _ => false,
            };
            let (touched, dir) = (item_of(thing), directory_of(thing));
            let all_names = dir.filter(|_| dir != registered_dir).map(all_names_in);
            let keys = [Some(key_of(&touched)), all_names.as_ref().map(key_of)];
            let keys = keys.into_iter().flatten();
            if let Some(offer) = &mut known.offer {
                keys.clone().for_each(|key| offer.withdraw(key));
            }
            if !all_known || is_ahead || keys.clone().any(|key| fresh.contains(&key)) {
                note(&mut changes, &touched);
                continue;
            }
            registered_dir = dir.or(registered_dir);
            let added = keys
                .filter(|key| self.interests.insert((*key, watch)))
                .count();
            known.interests += added;
            self.live += added;
        }
        if known.interests > self.budget.per_stream() {
            self.revoke(watch);
        }
        self.reclaim(shown.len());
        served(&mut self.watches, watch).map(|_| changes)
    }

    /// Whether several attempts of this request are in flight.
    pub fn is_asked_again(&self, request: Request) -> bool {
        let in_flight = self.in_flight.get(&request);
        in_flight.is_some_and(|in_flight| in_flight.askers > 1)
    }

    /// Registers an attempt of a mutation before it is proposed. [`InvalidationTable::finish`] must follow.
    pub fn begin(&mut self, watch: Option<InvalidationStreamId>, request: Request) {
        let in_flight = self.in_flight.entry(request).or_default();
        in_flight.askers += 1;
        in_flight.watch = watch.or(in_flight.watch);
    }

    /// Queues invalidations for the clients that may have cached an item that these commands changed. The requesting
    /// client gets its invalidations in the reply instead.
    pub fn handle_ran(&mut self, ran: Vec<AppliedCommand>, now: Instant) {
        for AppliedCommand { request, touched } in ran {
            let mut asked = request.and_then(|request| self.in_flight.get_mut(&request));
            let own = asked.as_ref().and_then(|asked| asked.watch);
            let mut guard: Option<AckGuard> = None;
            if let Some(waiting) = self.of_last_leader.as_mut().filter(|_| !touched.is_empty()) {
                waiting.push(guard.get_or_insert_default().clone());
            }
            if !self.watches.is_empty() {
                for touched in &touched {
                    let key = key_of(touched);
                    let interested = remember(
                        &mut self.changed,
                        &mut self.recent,
                        (&self.interests, &self.unacked_keys),
                        key,
                    );
                    for of in interested {
                        let id = of.1;
                        match &mut asked {
                            Some(asked) if own == Some(id) => {
                                // Keep the interest until the reply. The client uses its cached copy until then, so
                                // other clients' changes must still wait for it.
                                if self.interests.contains(&of) {
                                    note(&mut asked.here, touched);
                                    asked.left.push(key);
                                }
                            }
                            _ => {
                                let was_live = self.interests.remove(&of);
                                let Some(known) = self.watches.get_mut(&id) else {
                                    continue;
                                };
                                if was_live && !known.is_revoked {
                                    known.interests -= 1;
                                    self.live -= 1;
                                }
                                *self.unacked_keys.entry(of).or_default() += 1;
                                note(&mut known.out, touched);
                                known.out_since.get_or_insert(now);
                                known.waiting.push(guard.get_or_insert_default().clone());
                                known.wake.notify_one();
                            }
                        }
                    }
                }
            }
            self.renames.order(&touched, &mut guard);
            if let Some(asked) = asked {
                asked.ran_at = Some(self.changed);
                asked.acked = guard.map(|guard| guard.subscribe());
            }
        }
    }

    /// Queues invalidations for changed access times, except to the reader `by`. No request waits for them.
    pub fn handle_read(
        &mut self,
        by: Option<InvalidationStreamId>,
        inodes: &[InodeId],
        now: Instant,
    ) {
        if self.watches.is_empty() {
            return;
        }
        for inode in inodes {
            self.invalidate_except(by, &Touched::Inode(*inode), None, now);
        }
    }

    /// Queues the invalidation of an item for all streams but `spared`. `guard` is held until they have acknowledged.
    fn invalidate_except(
        &mut self,
        spared: Option<InvalidationStreamId>,
        item: &Touched,
        guard: Option<&AckGuard>,
        now: Instant,
    ) {
        let registered = (&self.interests, &self.unacked_keys);
        let interested = remember(
            &mut self.changed,
            &mut self.recent,
            registered,
            key_of(item),
        );
        for of in interested.into_iter().filter(|of| spared != Some(of.1)) {
            self.end_interest(of);
            if let Some(known) = self.watches.get_mut(&of.1) {
                *self.unacked_keys.entry(of).or_default() += 1;
                note(&mut known.out, item);
                known.out_since.get_or_insert(now);
                known.waiting.extend(guard.cloned());
                known.wake.notify_one();
            }
        }
    }

    /// Returns a receiver that completes when the mutation may be answered, or `None` if it need not wait.
    pub fn told(&mut self, request: Request) -> Option<InvalidationsAcked> {
        let in_flight = self.in_flight.get(&request)?;
        match &mut self.of_last_leader {
            // The previous leader may have applied it, and failed before it had invalidated the caches.
            Some(waiting) if in_flight.ran_at.is_none() => {
                let guard = AckGuard::default();
                waiting.push(guard.clone());
                Some(guard.subscribe())
            }
            _ => in_flight.acked.clone(),
        }
    }

    /// The inodes that a mutation changed and that the requesting client may have cached.
    pub fn changed_here(&self, request: Request) -> Vec<InodeId> {
        let in_flight = self.in_flight.get(&request);
        in_flight.map_or_else(Vec::new, |in_flight| in_flight.here.inodes.clone())
    }

    /// Ends an attempt of a mutation whose reply contains `shown`. Returns the invalidations to send with the reply, or
    /// `None` if the client has no stream or the mutation's changes are unknown.
    pub fn finish(&mut self, request: Request, shown: &[Shown<'_>]) -> Option<Watched> {
        let in_flight = self.in_flight.get_mut(&request)?;
        in_flight.askers -= 1;
        let watch = in_flight.watch;
        let ran_at = in_flight.ran_at;
        let here = in_flight.here.clone();
        let left = take(&mut in_flight.left);
        if in_flight.askers == 0 {
            self.in_flight.remove(&request);
        }
        let watch = watch?;
        // The client uses its old copy until the reply arrives, even if it may not cache the new one.
        let kept: BTreeSet<Key> = shown.iter().map(|item| key_of(&item_of(item))).collect();
        for key in left.into_iter().filter(|key| !kept.contains(key)) {
            self.end_interest((key, watch));
        }
        let since = self.handle_shown(watch, ran_at?, shown)?;
        Some(Watched {
            here,
            since,
            after: Vec::new(),
        })
    }

    fn end_interest(&mut self, of: (Key, InvalidationStreamId)) {
        if self.interests.remove(&of)
            && let Some(watch) = served(&mut self.watches, of.1)
        {
            watch.interests -= 1;
            self.live -= 1;
        }
    }

    /// The next message to send on a stream: `Some(None)` if there is none yet, and `None` if the stream has ended.
    pub fn next(&mut self, watch: InvalidationStreamId, now: Instant) -> Option<Option<Push>> {
        let watch = served(&mut self.watches, watch)?;
        if let Some(number) = watch.pong.take() {
            return Some(Some(Push::Pong(number)));
        }
        if let Some(items) = watch.evictions.next() {
            return Some(Some(Push::Evict(items)));
        }
        if watch.out.is_empty() {
            debug_assert!(
                watch.waiting.is_empty(),
                "a mutation waits only for an invalidation that will be sent"
            );
            return Some(None);
        }
        let changes = watch.out.take_some();
        watch.sent += 1;
        let (_waiting, sent_at) = if watch.out.is_empty() {
            (take(&mut watch.waiting), watch.out_since.take())
        } else {
            (Vec::new(), watch.out_since)
        };
        watch.unacked.push_back(UnackedMessage {
            number: watch.sent,
            sent_at: sent_at.unwrap_or(now),
            keys: keys_of(&changes).collect(),
            _waiting,
        });
        Some(Some(Push::Changed {
            number: watch.sent,
            changes,
        }))
    }

    /// Queues the reply to ping `number`, which extends the client's cache lease. The caller must have passed a read
    /// barrier after it received the ping.
    pub fn handle_alive(&mut self, watch: InvalidationStreamId, number: u64) {
        if let Some(watch) = self.watches.get_mut(&watch) {
            watch.pong = watch.pong.max(Some(number));
            watch.wake.notify_one();
        }
    }

    /// Handles a ping or an acknowledgement. Returns false if the stream has ended, or must end because an
    /// acknowledgement is overdue.
    pub fn handle_reply(
        &mut self,
        id: InvalidationStreamId,
        reply: PushReply,
        now: Instant,
    ) -> bool {
        self.reclaim(0);
        let Some(watch) = self.watches.get_mut(&id) else {
            return false;
        };
        let quiet_since = *watch.quiet_since.get_or_insert(now);
        watch.is_idle = now.saturating_duration_since(quiet_since) >= IDLE_AFTER;
        if reply == PushReply::Evicted {
            watch.evictions.confirm();
        }
        if let PushReply::Told(number) = reply {
            let heard = watch.unacked.partition_point(|sent| sent.number <= number);
            for heard in watch.unacked.drain(..heard) {
                for key in heard.keys {
                    if let Entry::Occupied(mut unacked_keys) = self.unacked_keys.entry((key, id)) {
                        *unacked_keys.get_mut() -= 1;
                        if *unacked_keys.get() == 0 {
                            unacked_keys.remove();
                        }
                    }
                }
            }
        }
        !watch.is_overdue(now)
    }
}

/// An inode or name that one client may have cached.
type Interest = (Key, InvalidationStreamId);

/// Records a change for the reads in flight. Returns the streams to notify: those with an interest in the item, and
/// those that have not acknowledged its previous invalidation.
fn remember(
    changed: &mut u64,
    recent: &mut VecDeque<Key>,
    (interests, unacked_keys): (&BTreeSet<Interest>, &BTreeMap<Interest, u32>),
    key: Key,
) -> BTreeSet<Interest> {
    *changed += 1;
    recent.push_back(key);
    if recent.len() > RECENT_MAX {
        recent.pop_front();
    }
    debug_assert!(recent.len() <= RECENT_MAX, "the recent changes are bounded");
    let all = (key, InvalidationStreamId(0))..=(key, InvalidationStreamId(u64::MAX));
    let interested = interests.range(all.clone()).copied();
    interested
        .chain(unacked_keys.range(all).map(|(of, _)| *of))
        .collect()
}

fn item_of(shown: &Shown<'_>) -> Touched {
    match shown {
        Shown::Inode(inode, _) => Touched::Inode(*inode),
        Shown::Name(parent, name, _)
        | Shown::Left(parent, name)
        | Shown::Moved {
            to: (parent, name), ..
        } => Touched::Name(keys::dentry(*parent, name).into()),
    }
}

/// The directory of a name that a client may cache.
fn directory_of(shown: &Shown<'_>) -> Option<InodeId> {
    match *shown {
        Shown::Inode(..) => None,
        Shown::Name(dir, ..) | Shown::Left(dir, _) | Shown::Moved { to: (dir, _), .. } => Some(dir),
    }
}

fn all_names_in(dir: InodeId) -> Touched {
    Touched::Name(keys::dentry(dir, ALL_NAMES).into())
}

fn keys_of(changes: &Changes) -> impl Iterator<Item = Key> {
    let inodes = changes.inodes.iter().map(|inode| key_of_inode(*inode));
    let names = changes.names.iter();
    inodes.chain(names.map(|(parent, name)| key_of_name(&keys::dentry(*parent, name))))
}

fn key_of(touched: &Touched) -> Key {
    match touched {
        Touched::Inode(inode) => key_of_inode(*inode),
        Touched::Name(key) => key_of_name(key),
    }
}

#[cfg(test)]
mod tests;
