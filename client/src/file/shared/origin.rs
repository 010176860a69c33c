//! Where what was written and is not committed comes from: the session in which it was written.
//!
//! A machine that is cut off for longer than a lease loses its session, and others go on. When it is back, what it had written is
//! committed where nobody has written since, and lost where somebody has: theirs was durable, and ours never was.

use super::SharedFile;
use crate::data::assembler::{Batch, Written};
use crate::meta::unexpected;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{FileOffset, SessionId, Version};
use quarry_common::limits::LIST_OPS_MAX;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, Expectation, Op, OpReply};
use std::ops::Range;

/// Where bytes come from.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    /// The session in which they were written.
    pub session: SessionId,
    /// What was known of the metaservers' state then.
    pub seen: Version,
}

impl SharedFile {
    /// This client has changed the file, or locked it: what others did before counts as done before, unless it was cut off in between.
    pub(crate) fn handle_changed_here(&self, attr: &Attr) {
        let session = self.context.shared.sessions.current();
        self.handle_changed_in(session, attr);
    }

    /// The same, if it is known in which session that was: it may be lost by now.
    pub(super) fn handle_changed_in(&self, session: Option<SessionId>, attr: &Attr) {
        let mut state = self.state();
        state.mtime_seen = attr.mtime;
        if let Some(origin) = &mut state.origin
            && session == Some(origin.session)
        {
            origin.seen = origin.seen.max(attr.data_version);
        }
    }

    /// It is not known whether a commit was done, nor what others have done since.
    pub(super) fn handle_unknown_outcome(&self) {
        if let Some(origin) = &mut self.state().origin {
            origin.session = SessionId::default();
        }
    }

    /// The session in which what was written can be committed. If the one in which it was written was lost, it is another one, and
    /// a version: it can be committed where nobody else has written since.
    ///
    /// # Errors
    /// `Io`: somebody has. As any call to the metaservers.
    pub(super) async fn commit_session(&self) -> Result<(SessionId, Option<Version>)> {
        let (shared, deadline) = (&self.context.shared, self.context.meta_deadline());
        let session = shared.sessions.session(deadline).await?;
        let origin = self.state().origin;
        let Some(origin) = origin.filter(|origin| origin.session != session) else {
            return Ok((session, None));
        };
        if let Some(locked) = shared.locks.find(self.inode) {
            // Whoever had locks is told that they are lost.
            self.context.lock_session(&locked, deadline).await?;
        }
        let now = self.context.stat_inode(self.inode).await?.data_version;
        if now > origin.seen {
            self.check_untouched(origin.seen).await?;
        }
        Ok((session, Some(now.max(origin.seen))))
    }

    /// Commits ranges as they [stand](SharedFile::commit_session).
    ///
    /// # Errors
    /// `Changed`: others have written there just now. `SessionLost`: the session was lost just now. In both cases it was not done. As any
    /// commit.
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
        // What is not committed with these comes later, and is as old.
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
        let OpReply::Attr(attr) = reply else {
            return Err(unexpected("attributes"));
        };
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

    /// That nobody has written in a place since a version.
    fn untouched(&self, place: &Range<u64>, since: Version) -> Expectation {
        Expectation::Range {
            inode: self.inode,
            offset: FileOffset(place.start),
            len: place.end - place.start,
            unchanged_since: since,
        }
    }

    /// Refuses with `Io` if others have written since a version where there are bytes that are not committed.
    async fn check_untouched(&self, since: Version) -> Result<()> {
        let (in_flight, others) = self.state().dirty.places();
        let mut touched = self.touched(&others, since).await?;
        if touched.is_empty() {
            for place in self.touched(&in_flight, since).await? {
                // It may be our own commit, whose answer was lost with the session.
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
            "this machine was cut off for so long that its session was lost, and others have written meanwhile where it had written \
             and not synced (bytes {start} to {end}): theirs stays"
        );
        tracing::error!("{}: {text}", self.name);
        Error::new(Code::Io, text)
    }

    /// Those of these places in which something was written since a version.
    async fn touched(&self, places: &[Range<u64>], since: Version) -> Result<Vec<Range<u64>>> {
        let mut touched = Vec::new();
        let mut rest: Vec<&[Range<u64>]> = places.chunks(LIST_OPS_MAX).collect();
        while let Some(some) = rest.pop() {
            let expected = some.iter().map(|place| self.untouched(place, since));
            let list = Op::List {
                expectations: expected.collect(),
                ops: Vec::new(),
            };
            match self.context.mutate(list).await {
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

    /// Where in a place the cluster has other bytes than those that are leaving.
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
