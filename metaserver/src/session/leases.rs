//! Session leases and the files that each session has open. This is soft state of the leader.

use quarry_common::computer::Computer;
use quarry_common::ids::{InodeId, SessionId};
use quarry_common::limits::{SESSION_LEASE, SESSIONS_PER_CERTIFICATE_MAX};
use quarry_common::version::FeatureLevel;
use quarry_common::{Code, Error, Result};
use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

/// The limit on open inodes across all sessions on a small computer. Tracking that many takes the leader a few hundred
/// megabytes.
const OPEN_INODES_IN_ALL_MAX: usize = 1 << 22;

/// Open sessions per certificate from feature level 2 on, enough for a fleet of mounts that share one client file.
const FLEET_SESSIONS_MAX: usize = 65_536;

/// The hash of a certificate.
type Certificate = [u8; 32];

/// The leases of all sessions. A new leader gives each a full one.
#[derive(Debug)]
pub struct Leases {
    /// How long a renewal lasts.
    length: Duration,
    /// When this metaserver became the leader. It knows nothing of the open files that were reported earlier.
    since: Instant,
    sessions: HashMap<SessionId, Lease>,
    /// Sessions that are open or being opened, by their certificate.
    counts: HashMap<Certificate, usize>,
    /// When a certificate was first refused a session, if none of its sessions has ended since.
    refused_since: HashMap<Certificate, Instant>,
    /// The number of open inodes, summed over all leases.
    open: usize,
    open_max: usize,
    /// The number of sessions that have each inode open.
    openers: HashMap<InodeId, u32>,
}

#[derive(Debug)]
struct Lease {
    certificate: Certificate,
    renewed_at: Instant,
    open: HashSet<InodeId>,
    /// Whether `open` comes from the latest renewal.
    is_reported: bool,
    /// Whether the command that ends the session may be in the log.
    is_ending: bool,
}

fn count_closed<'a>(
    openers: &mut HashMap<InodeId, u32>,
    inodes: impl Iterator<Item = &'a InodeId>,
) {
    for inode in inodes {
        if let Entry::Occupied(mut count) = openers.entry(*inode) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

impl Leases {
    /// Gives each of `sessions` a lease of the default length from `now` on.
    pub fn new(
        sessions: impl IntoIterator<Item = (SessionId, Certificate)>,
        now: Instant,
    ) -> Leases {
        Leases::with_length(SESSION_LEASE, sessions, now)
    }

    /// Gives each of `sessions` a lease of `length` from `now` on.
    pub fn with_length(
        length: Duration,
        sessions: impl IntoIterator<Item = (SessionId, Certificate)>,
        now: Instant,
    ) -> Leases {
        let mut leases = Leases {
            length,
            since: now,
            sessions: HashMap::new(),
            counts: HashMap::new(),
            refused_since: HashMap::new(),
            open: 0,
            open_max: OPEN_INODES_IN_ALL_MAX * Computer::current().scale(),
            openers: HashMap::new(),
        };
        for (session, certificate) in sessions {
            *leases.counts.entry(certificate).or_default() += 1;
            leases.handle_opened(session, certificate, now);
        }
        leases
    }

    /// [`Leases::begin_opening_at`] with the limit of feature level 1.
    pub fn begin_opening(&mut self, certificate: Certificate) -> Result<()> {
        self.begin_opening_at(certificate, FeatureLevel::V1)
    }

    /// Counts a session that is about to be opened, until [`Leases::handle_not_opened`] or its end.
    ///
    /// # Errors
    /// `Overloaded`: the certificate has as many sessions as `level` allows.
    pub fn begin_opening_at(
        &mut self,
        certificate: Certificate,
        level: FeatureLevel,
    ) -> Result<()> {
        let limit = match level {
            FeatureLevel::V1 => SESSIONS_PER_CERTIFICATE_MAX,
            _ => FLEET_SESSIONS_MAX,
        };
        let count = self.counts.entry(certificate).or_default();
        if *count >= limit {
            let mut text = format!(
                "this certificate already has {limit} open sessions, one for each mount or program \
                 that uses its client file: stop some, wait {} s for the sessions of killed clients \
                 to expire, or give some machines their own user and client file",
                self.length.as_secs()
            );
            if limit < FLEET_SESSIONS_MAX {
                text += &format!(
                    "; 'quarry upgrade finalize' raises the limit to {FLEET_SESSIONS_MAX}"
                );
            }
            return Err(Error::new(Code::Overloaded, text));
        }
        *count += 1;
        Ok(())
    }

    /// Records the `refusal` from [`Leases::begin_opening_at`], and returns the error for the client.
    ///
    /// Clients retry `Overloaded`, which helps while programs exit or the sessions of dead ones expire. If no session
    /// of the certificate has ended for a whole lease, all belong to running clients, and the error is final.
    pub fn handle_refused(
        &mut self,
        certificate: Certificate,
        refusal: Error,
        now: Instant,
    ) -> Error {
        let since = *self.refused_since.entry(certificate).or_insert(now);
        if now.saturating_duration_since(since) > self.length {
            Error::new(Code::TooManySessions, refusal.text)
        } else {
            refusal
        }
    }

    /// Starts the lease of a session that was opened after [`Leases::begin_opening`].
    pub fn handle_opened(&mut self, session: SessionId, certificate: Certificate, now: Instant) {
        self.sessions.insert(
            session,
            Lease {
                certificate,
                renewed_at: now,
                open: HashSet::new(),
                is_reported: false,
                is_ending: false,
            },
        );
    }

    /// Whether a session has a lease here and belongs to `certificate`. Reading that from the state for each request
    /// took 2 % of the total time.
    pub fn is_of(&self, session: SessionId, certificate: Certificate) -> bool {
        let lease = self.sessions.get(&session);
        lease.is_some_and(|lease| lease.certificate == certificate)
    }

    /// When a session's lease last began, and its open files if they are known.
    pub(crate) fn report(&self, session: SessionId) -> Option<(Instant, Option<Vec<InodeId>>)> {
        let lease = self.sessions.get(&session)?;
        let open = || lease.open.iter().copied().collect();
        Some((lease.renewed_at, lease.is_reported.then(open)))
    }

    /// The number of open sessions.
    pub(crate) fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// Stops counting a session that could not be opened, or has ended.
    pub fn handle_not_opened(&mut self, certificate: Certificate) {
        self.refused_since.remove(&certificate);
        if let Entry::Occupied(mut count) = self.counts.entry(certificate) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// Renews a lease and replaces its set of open inodes. Returns false if the session has no lease, or is ending.
    ///
    /// # Errors
    /// `TooManyOpenFiles` if all sessions together would exceed the limit. The lease is still renewed, with its previous
    /// open files.
    pub fn handle_renewal(
        &mut self,
        session: SessionId,
        open: Vec<InodeId>,
        now: Instant,
    ) -> Result<bool> {
        let lease = self.sessions.get_mut(&session);
        let Some(lease) = lease.filter(|lease| !lease.is_ending) else {
            return Ok(false);
        };
        lease.renewed_at = now;
        let others = self.open - lease.open.len();
        lease.is_reported = others + open.len() <= self.open_max;
        if !lease.is_reported {
            let limit = self.open_max;
            let text = format!(
                "the cluster has reached its limit of {limit} open files: a \
                 file opened now may be deleted when its last name is removed; close some files"
            );
            return Err(Error::new(Code::TooManyOpenFiles, text));
        }
        let open: HashSet<InodeId> = open.into_iter().collect();
        for inode in open.difference(&lease.open) {
            *self.openers.entry(*inode).or_default() += 1;
        }
        count_closed(&mut self.openers, lease.open.difference(&open));
        lease.open = open;
        self.open = others + lease.open.len();
        debug_assert!(
            self.open <= self.open_max,
            "open files stay within their limit"
        );
        Ok(true)
    }

    /// Removes the lease of a session that has ended.
    pub fn handle_ended(&mut self, session: SessionId) {
        if let Some(lease) = self.sessions.remove(&session) {
            self.open -= lease.open.len();
            count_closed(&mut self.openers, lease.open.iter());
            debug_assert!(
                self.openers.len() <= self.open,
                "only a session keeps a file open"
            );
            self.handle_not_opened(lease.certificate);
        }
    }

    /// Extends all leases by the length of a pause of this process, during which clients could not renew. They
    /// could not report their open files either, so the pause does not count as time that this metaserver has led.
    pub fn handle_standstill(&mut self, lasted: Duration) {
        self.since += lasted;
        for lease in self.sessions.values_mut() {
            lease.renewed_at += lasted;
        }
    }

    /// After a long pause of this process, waits for the reports of open files as a new leader does. Orphans have aged
    /// meanwhile, and their sessions have not.
    pub(crate) fn await_reports_after(&mut self, pause: Duration, now: Instant) {
        if pause > self.length / 6 {
            self.since = now;
        }
    }

    /// Up to `limit` sessions whose leases have expired. They stay listed until the command that ends them is applied.
    pub fn expired(&self, now: Instant, limit: usize) -> Vec<SessionId> {
        let over = |lease: &Lease| now.saturating_duration_since(lease.renewed_at) > self.length;
        let sessions = self
            .sessions
            .iter()
            .filter(|(_, lease)| lease.is_ending || over(lease));
        sessions.take(limit).map(|(session, _)| *session).collect()
    }

    /// Like [`Leases::expired`], but final. A later renewal would promise a lease that the pending command cuts short.
    pub(crate) fn begin_expiry(&mut self, now: Instant, limit: usize) -> Vec<SessionId> {
        let expired = self.expired(now, limit);
        for session in &expired {
            self.sessions
                .entry(*session)
                .and_modify(|lease| lease.is_ending = true);
        }
        expired
    }

    /// The inodes that must not be purged because a session has them open. Open files are not replicated, so this is
    /// `None` until this metaserver has led for a whole lease, in which every live session reports them.
    pub fn held(&self, now: Instant) -> Option<HashSet<InodeId>> {
        self.has_led_for(self.length, now)
            .then(|| self.open_inodes())
    }

    /// Whether sessions have had more than `time` to report their open files to this leader.
    pub(crate) fn has_led_for(&self, time: Duration, now: Instant) -> bool {
        now.saturating_duration_since(self.since) > time
    }

    /// Whether any session has reported an inode as open.
    pub(crate) fn is_open(&self, inode: InodeId) -> bool {
        self.openers.contains_key(&inode)
    }

    /// The inodes that sessions have reported as open.
    pub(crate) fn open_inodes(&self) -> HashSet<InodeId> {
        self.openers.keys().copied().collect()
    }

    /// Whether every session has reported the files that it opened half a lease ago or earlier.
    pub(crate) fn are_current(&self, now: Instant) -> bool {
        let age = |at| now.saturating_duration_since(at);
        let mut leases = self.sessions.values();
        age(self.since) > self.length / 2
            && leases.all(|lease| age(lease.renewed_at) < self.length / 3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: Certificate = [1; 32];

    #[test]
    fn a_configured_lease_applies_to_expiry_and_purging() {
        let (start, length) = (Instant::now(), Duration::from_secs(5));
        let leases = Leases::with_length(length, [(SessionId(1), ONE)], start);
        assert_eq!(leases.expired(start + length, 9), []);
        assert_eq!(leases.held(start + length), None);
        let over = start + length + Duration::from_millis(1);
        assert_eq!(leases.expired(over, 9), [SessionId(1)]);
        assert_eq!(leases.held(over), Some(HashSet::new()));
    }

    #[test]
    fn a_session_expires_one_lease_after_its_last_renewal() {
        let start = Instant::now();
        let sessions = [1, 2, 3].map(|session| (SessionId(session), ONE));
        let mut leases = Leases::new(sessions, start);
        let later = start + SESSION_LEASE;
        assert_eq!(leases.expired(later, 9), []);
        assert_eq!(leases.handle_renewal(SessionId(1), vec![], later), Ok(true));
        assert_eq!(leases.handle_renewal(SessionId(3), vec![], later), Ok(true));
        let over = later + Duration::from_millis(1);
        assert_eq!(leases.expired(over, 9), [SessionId(2)]);
        leases.handle_standstill(Duration::from_secs(1));
        assert_eq!(leases.expired(over, 9), []);
        let over = over + Duration::from_secs(1);
        assert_eq!(leases.expired(over, 9), [SessionId(2)]);
        assert_eq!(leases.expired(over + SESSION_LEASE, 2).len(), 2);
        leases.handle_ended(SessionId(2));
        let renewed = leases.handle_renewal(SessionId(2), vec![], later);
        assert_eq!(renewed, Ok(false));
    }

    #[test]
    fn an_open_orphan_and_a_new_leader_hold_purging_back() {
        let start = Instant::now();
        let mut leases = Leases::new([(SessionId(1), ONE)], start);
        let (soon, later) = (
            start + Duration::from_secs(1),
            start + SESSION_LEASE + Duration::from_secs(1),
        );
        assert_eq!(leases.held(soon), None, "others may have something open");
        leases
            .handle_renewal(SessionId(1), vec![InodeId(7)], later)
            .unwrap();
        assert_eq!(leases.held(later), Some(HashSet::from([InodeId(7)])));
    }

    #[test]
    fn open_files_are_unknown_until_the_first_renewal() {
        let (session, now) = (SessionId(1), Instant::now());
        let mut leases = Leases::new([(session, ONE)], now);
        assert_eq!(leases.report(session), Some((now, None)));
        leases.handle_renewal(session, vec![], now).unwrap();
        assert_eq!(leases.report(session), Some((now, Some(vec![]))));
    }

    #[test]
    fn a_paused_new_leader_still_waits_for_the_reports_of_open_files() {
        let start = Instant::now();
        let mut leases = Leases::new([(SessionId(1), ONE)], start);
        leases.handle_standstill(SESSION_LEASE * 2);
        assert_eq!(leases.held(start + SESSION_LEASE * 3), None);
        assert!(leases.held(start + SESSION_LEASE * 4).is_some());
    }

    #[test]
    fn sessions_per_certificate_are_limited() {
        let now = Instant::now();
        let before = (1..=10).map(|session| (SessionId(session), ONE));
        let mut leases = Leases::new(before, now);
        for session in 11..=SESSIONS_PER_CERTIFICATE_MAX as u64 {
            leases.begin_opening(ONE).unwrap();
            leases.handle_opened(SessionId(session), ONE, now);
        }
        let refused = leases.begin_opening(ONE).unwrap_err();
        assert_eq!(refused.code, Code::Overloaded);
        assert!(refused.text.contains("4096 open sessions"), "{refused}");
        leases.begin_opening([2; 32]).unwrap();
        // A session that ends frees one slot, and so does a failed attempt to open one.
        leases.handle_ended(SessionId(5));
        leases.handle_ended(SessionId(5));
        leases.begin_opening(ONE).unwrap();
        assert!(leases.begin_opening(ONE).is_err());
        leases.handle_not_opened(ONE);
        leases.begin_opening(ONE).unwrap();
        assert!(leases.begin_opening(ONE).is_err());
    }

    #[test]
    fn level_2_raises_the_limit_for_a_fleet_that_shares_a_certificate() {
        let sessions = (1..=5_000).map(|session| (SessionId(session), ONE));
        let mut leases = Leases::new(sessions, Instant::now());
        let refused = leases.begin_opening_at(ONE, FeatureLevel::V1).unwrap_err();
        assert!(refused.text.contains("upgrade finalize"), "{refused}");
        for _ in 5_000..FLEET_SESSIONS_MAX {
            leases.begin_opening_at(ONE, FeatureLevel::V2).unwrap();
        }
        let refused = leases.begin_opening_at(ONE, FeatureLevel::V2).unwrap_err();
        assert_eq!(refused.code, Code::Overloaded);
        assert!(refused.text.contains("65536 open sessions"), "{refused}");
        assert!(!refused.text.contains("upgrade"), "{refused}");
    }

    #[test]
    fn the_session_limit_is_final_once_no_session_has_ended_for_a_lease() {
        let start = Instant::now();
        let all = (1..=SESSIONS_PER_CERTIFICATE_MAX as u64).map(|id| (SessionId(id), ONE));
        let mut leases = Leases::new(all, start);
        let refused = |leases: &mut Leases, at| {
            let refusal = leases.begin_opening(ONE).unwrap_err();
            leases.handle_refused(ONE, refusal, at).code
        };
        let later = start + SESSION_LEASE * 2;
        assert_eq!(refused(&mut leases, start), Code::Overloaded);
        assert_eq!(refused(&mut leases, later), Code::TooManySessions);
        leases.handle_ended(SessionId(1));
        leases.begin_opening(ONE).unwrap();
        assert_eq!(refused(&mut leases, later), Code::Overloaded);
    }

    #[test]
    fn open_inodes_are_limited_across_all_sessions() {
        let now = Instant::now();
        let sessions = [1, 2].map(|session| (SessionId(session), ONE));
        let mut leases = Leases::new(sessions, now);
        let inodes = |count: usize| (0..count as u64).map(InodeId).collect::<Vec<_>>();
        let (some, rest) = (1_000, 3_000);
        leases.open_max = some + rest;
        let renew = |leases: &mut Leases, session, count| {
            let renewed = leases.handle_renewal(SessionId(session), inodes(count), now);
            renewed.map_err(|error| error.code)
        };
        assert_eq!(renew(&mut leases, 1, rest), Ok(true));
        assert_eq!(renew(&mut leases, 2, some + 1), Err(Code::TooManyOpenFiles));
        assert_eq!(renew(&mut leases, 2, some), Ok(true));
        assert_eq!(renew(&mut leases, 1, rest), Ok(true), "same count");
        assert_eq!(renew(&mut leases, 1, rest + 1), Err(Code::TooManyOpenFiles));
        leases.handle_ended(SessionId(2));
        assert_eq!(renew(&mut leases, 1, rest + 1), Ok(true));
    }

    #[test]
    fn an_inode_is_open_until_its_last_session_closes_it_or_ends() {
        let (now, inode) = (Instant::now(), InodeId(7));
        let mut leases = Leases::new([1, 2].map(|id| (SessionId(id), ONE)), now);
        for (id, times) in [(1, 2), (1, 1), (2, 1), (1, 0), (1, 0)] {
            leases
                .handle_renewal(SessionId(id), vec![inode; times], now)
                .unwrap();
            assert!(leases.is_open(inode));
        }
        leases.handle_ended(SessionId(2));
        assert!(!leases.is_open(inode));
    }
}
