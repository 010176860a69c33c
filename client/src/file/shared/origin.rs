//! Conflict detection for uncommitted data whose session was lost.
//!
//! A client that is disconnected for longer than its lease loses its session, and other clients continue. When it
//! reconnects, its buffered data is committed if no other client has written the same ranges since. Otherwise it is
//! discarded, because the other client's data was durable and this client's never was.

use super::SharedFile;
use crate::data::assembler::{Batch, Written};
use crate::meta::expect_reply;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{FileOffset, SessionId, Version};
use quarry_common::limits::LIST_OPS_MAX;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, Expectation, Op, OpReply};
use std::ops::Range;

/// The session and state in which uncommitted data was written.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    /// The session in which the data was written.
    pub session: SessionId,
    /// The newest metadata version that the client had seen in the file's shard at that time.
    pub seen: Version,
}

impl SharedFile {
    /// Records that this client changed or locked the file. Earlier changes by other clients then cannot conflict,
    /// unless the session was lost in between.
    pub(crate) fn handle_changed_here(&self, attr: &Attr) {
        let session = self.context.shared.sessions_of(self.inode).current();
        self.handle_changed_in(session, attr);
    }

    /// Like `handle_changed_here`, for a change in a known session, which may have been lost since.
    pub(super) fn handle_changed_in(&self, session: Option<SessionId>, attr: &Attr) {
        let mut state = self.state();
        state.mtime_seen = attr.mtime;
        state.version_seen = state.version_seen.max(attr.data_version);
        if let Some(origin) = &mut state.origin
            && session == Some(origin.session)
        {
            origin.seen = origin.seen.max(attr.data_version);
        }
    }

    /// Records that a commit has an unknown outcome, so that the next one checks for conflicts.
    pub(super) fn handle_unknown_outcome(&self) {
        if let Some(origin) = &mut self.state().origin {
            origin.session = SessionId::default();
        }
    }

    /// Returns the session in which to commit. If the data was written in a lost session, also returns a version: the
    /// data may be committed only where no other client has written since then.
    ///
    /// # Errors
    /// `Io` if there is a conflict; otherwise as for any metadata request.
    pub(super) async fn commit_session(&self) -> Result<(SessionId, Option<Version>)> {
        let shared = &self.context.shared;
        let deadline = self.context.meta_deadline();
        let session = shared.sessions_of(self.inode).session(deadline).await?;
        let origin = self.state().origin;
        let Some(origin) = origin.filter(|origin| origin.session != session) else {
            return Ok((session, None));
        };
        if let Some(locked) = shared.locks.find(self.inode) {
            // Fail here if the file's locks were lost.
            self.context.lock_session(&locked, deadline).await?;
        }
        let now = self.context.stat_inode(self.inode).await?.data_version;
        if now > origin.seen {
            self.check_untouched(origin.seen).await?;
        }
        Ok((session, Some(now.max(origin.seen))))
    }

    /// Commits ranges under the conditions from [`SharedFile::commit_session`].
    ///
    /// # Errors
    /// `Changed` if another client has just written there, and `SessionLost` if the session has just ended; in both
    /// cases nothing was committed. Otherwise as for any commit.
    pub(super) async fn commit_checked(
        &self,
        some: &[Written],
        mtime: Option<Nanos>,
    ) -> Result<()> {
        let (session, since) = self.commit_session().await?;
        let Batch { extents, receipts } = Batch::of(some);
        let mut op = Op::CommitExtents {
            inode: self.inode,
            extents,
            receipts,
            size: None,
            mtime,
        };
        // Check all buffered ranges: those that are committed later are just as old.
        let mut places: Vec<Range<u64>> = Vec::new();
        if let Some(since) = since {
            let (in_flight, others) = self.state().dirty.places();
            places.extend(
                some.iter()
                    .map(Written::range)
                    .chain(in_flight)
                    .chain(others),
            );
            let expected = places.iter().take(LIST_OPS_MAX);
            op = Op::List {
                expectations: expected.map(|place| self.untouched(place, since)).collect(),
                ops: vec![op],
            };
        }
        let mut reply = self.context.commit_in(Some(session), op).await?;
        if let OpReply::List(replies) = &mut reply
            && let Some(only) = replies.pop()
        {
            reply = only;
        }
        let attr = expect_reply!(reply, OpReply::Attr(attr) => attr, "attributes")?;
        self.handle_changed_in(Some(session), &attr);
        let Some(since) = since else {
            return Ok(());
        };
        let rest = places.get(LIST_OPS_MAX..).unwrap_or_default();
        if let Some(place) = self.touched(rest, since).await?.first() {
            return Err(self.conflict(place));
        }
        if let Some(origin) = &mut self.state().origin {
            origin.seen = attr.data_version;
        }
        Ok(())
    }

    /// Builds the expectation that a range has not been written since a version.
    fn untouched(&self, place: &Range<u64>, since: Version) -> Expectation {
        Expectation::Range {
            inode: self.inode,
            offset: FileOffset(place.start),
            len: place.end - place.start,
            unchanged_since: since,
        }
    }

    /// Fails with `Io` if another client has written to a buffered range since a version.
    async fn check_untouched(&self, since: Version) -> Result<()> {
        let (in_flight, others) = self.state().dirty.places();
        let mut touched = self.touched(&others, since).await?;
        if touched.is_empty() {
            for place in self.touched(&in_flight, since).await? {
                // The write may be this client's own commit, whose reply was lost with the session.
                let differing = self.differing(place).await?;
                touched.extend(self.touched(&differing, since).await?);
            }
        }
        match touched.first() {
            Some(place) => Err(self.conflict(place)),
            None => Ok(()),
        }
    }

    fn conflict(&self, Range { start, end }: &Range<u64>) -> Error {
        let text = format!(
            "unsynced writes were discarded: this client's session expired while it was disconnected, and \
             another client has since written to the same range (bytes {start} to {end}); the other client's data \
             was kept"
        );
        tracing::error!("{}: {text}", self.name);
        Error::new(Code::Io, text)
    }

    /// Returns those of `places` that were written since a version.
    async fn touched(&self, places: &[Range<u64>], since: Version) -> Result<Vec<Range<u64>>> {
        let mut touched = Vec::new();
        let mut rest: Vec<&[Range<u64>]> = places.chunks(LIST_OPS_MAX).collect();
        while let Some(some) = rest.pop() {
            let expected = some.iter().map(|place| self.untouched(place, since));
            let list = Op::List {
                expectations: expected.collect(),
                ops: Vec::new(),
            };
            match self.context.submit(list).await {
                Ok(_) => {}
                Err(error) if error.code == Code::Changed && some.len() == 1 => {
                    touched.extend_from_slice(some);
                }
                Err(error)
                    if matches!(error.code, Code::Changed | Code::TooBig) && some.len() > 1 =>
                {
                    let (one, other) = some.split_at(some.len() / 2);
                    rest.extend([one, other]);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(touched)
    }

    /// Returns the parts of a range where the stored data differs from the data in flight.
    async fn differing(&self, place: Range<u64>) -> Result<Vec<Range<u64>>> {
        self.reader.forget();
        let mut differing = Vec::new();
        let in_flight = self.state().dirty.in_flight(&place);
        for (offset, bytes) in in_flight {
            let found = self.reader.read_at(offset, bytes.len()).await?;
            let is_other = |at: &usize| found.get(*at) != bytes.get(*at);
            if let Some(first) = (0..bytes.len()).find(is_other) {
                let last = (first..bytes.len()).rfind(is_other).unwrap_or(first);
                differing.push(offset + first as u64..offset + last as u64 + 1);
            }
        }
        Ok(differing)
    }
}
