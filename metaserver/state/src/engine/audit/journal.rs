//! Collects the audit records of one log entry.

use super::json::{self, TimeFormat};
use super::paths::Paths;
use super::{Event, Position, Records, Target, Value};
use crate::engine::callers;
use crate::engine::txn::load;
use crate::format::keys;
use crate::format::place::Place;
use quarry_common::ids::{InodeId, RequestNumber, SessionId, Uid, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::Caller;
use quarry_common::{Error, Result};
use quarry_metaserver_store::{Family, KvRead};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// The limit on the lines of one entry. Only thousands of changes to paths of thousands of bytes reach it.
const LINES_LEN_MAX: usize = 32 << 20;

/// The capacity that the buffer keeps between entries.
const LINES_LEN_KEPT: usize = 1 << 20;

/// The cache of callers is emptied when it has this many.
const CALLERS_MAX: usize = 16 << 10;

/// The records of the current entry, and caches that outlive it.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    /// The state before the entry.
    after: Position,
    /// Records up to this one are not wanted.
    resume_after: Option<(Position, u32)>,
    lines: Vec<u8>,
    count: u64,
    dropped: u64,
    /// The first failure to read the state.
    failure: Option<Error>,
    command: Command,
    /// The user of the command's request, if its session may be in another shard.
    user: Option<String>,
    /// The fields that name a caller, by session and effective uid.
    callers: BTreeMap<(SessionId, Uid), Vec<u8>>,
    names: Names,
    paths: Paths,
    time_format: TimeFormat,
    /// A buffer for the path that is being written.
    path: Vec<u8>,
}

/// The command that is being applied.
#[derive(Clone, Copy, Debug, Default)]
struct Command {
    version: Version,
    time: Nanos,
    /// The number of its records so far.
    steps: u32,
    /// `None` for the cluster's own commands.
    request: Option<(SessionId, RequestNumber, Uid)>,
    real_user: Option<Uid>,
}

/// A point within a command to roll a [`Journal`] back to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JournalMark {
    len: usize,
    count: u64,
    dropped: u64,
    steps: u32,
}

impl Journal {
    /// Starts an entry that is applied to the state at `after`.
    pub fn begin_entry(&mut self, after: Position, resume_after: Option<(Position, u32)>) {
        (self.after, self.resume_after) = (after, resume_after);
        (self.count, self.dropped) = (0, 0);
        self.lines.clear();
        self.lines.shrink_to(LINES_LEN_KEPT);
    }

    /// Starts a command.
    pub fn begin_command(&mut self, version: Version, time: Nanos) {
        self.command = Command {
            version,
            time,
            steps: 0,
            request: None,
            real_user: None,
        };
        self.user = None;
    }

    /// Attributes the current command to a client's request, which runs as `caller`.
    pub fn set_request(&mut self, session: SessionId, number: RequestNumber, caller: &Caller) {
        self.command.request = Some((session, number, caller.uid));
        self.command.real_user = caller.real_user();
    }

    /// Names the user of the current request, whose session need not be in this shard.
    pub fn set_user(&mut self, user: &str) {
        self.user = Some(user.to_owned());
    }

    /// The records of the entry, which has brought the state to `through`.
    ///
    /// # Errors
    /// The state could not be read, so a record is missing.
    pub fn finish(&mut self, through: Position) -> Result<Records<'_>> {
        if let Some(error) = self.failure.take() {
            return Err(error);
        }
        Ok(Records {
            after: self.after,
            through,
            lines: &self.lines,
            count: self.count,
            dropped: self.dropped,
        })
    }

    pub fn mark(&self) -> JournalMark {
        JournalMark {
            len: self.lines.len(),
            count: self.count,
            dropped: self.dropped,
            steps: self.command.steps,
        }
    }

    pub fn roll_back(&mut self, mark: JournalMark) {
        if self.command.steps != mark.steps {
            // The records may have cached directories whose creation or move is now undone.
            self.paths.clear();
        }
        self.lines.truncate(mark.len);
        (self.count, self.dropped) = (mark.count, mark.dropped);
        self.command.steps = mark.steps;
    }

    /// A directory is moved, removed or restored.
    pub fn forget_paths(&mut self) {
        self.paths.clear();
    }

    /// A user is added, changed or removed.
    pub fn forget_callers(&mut self) {
        self.names.0.clear();
        self.callers.clear();
    }

    /// Records a change. The directories above its paths must be up to date in `state`.
    pub fn record(
        &mut self,
        state: &dyn KvRead,
        op: &str,
        target: Target<'_>,
        fields: &[(&str, Value<'_>)],
    ) {
        // A file that is being uploaded is recorded when it gets its name.
        if matches!(target, Target::Inode(_, file) if file.links == 0 && file.orphaned_at.is_none())
        {
            return;
        }
        self.add_line(|journal| journal.append(state, op, target, fields));
    }

    /// Records a refusal or an administrative request.
    pub fn record_event(&mut self, state: &dyn KvRead, event: &Event) {
        self.add_line(|journal| journal.append_event(state, event));
    }

    fn add_line(&mut self, append_fields: impl FnOnce(&mut Journal) -> Result<()>) {
        let step = self.command.steps;
        self.command.steps += 1;
        let position = Position {
            version: self.command.version,
            ..self.after
        };
        if Some((position, step)) <= self.resume_after {
            return;
        }
        if self.lines.len() >= LINES_LEN_MAX {
            self.dropped += 1;
            return;
        }
        self.lines.extend_from_slice(b"{\"time\":\"");
        self.time_format.append(&mut self.lines, self.command.time);
        self.lines.extend_from_slice(b"\",\"version\":");
        json::number(&mut self.lines, self.command.version.0);
        self.lines.extend_from_slice(b",\"step\":");
        json::number(&mut self.lines, step.into());
        match append_fields(self) {
            Ok(()) => self.count += 1,
            Err(error) => self.failure = self.failure.take().or(Some(error)),
        }
        self.lines.extend_from_slice(b"}\n");
    }

    fn append_event(&mut self, state: &dyn KvRead, event: &Event) -> Result<()> {
        match event.uid {
            Some(uid) => {
                self.lines
                    .extend(caller_fields(state, &mut self.names, &event.user, uid)?)
            }
            None => json::text(&mut self.lines, "user", event.user.as_bytes()),
        }
        self.append_real_user(state, event.real_user)?;
        json::text(&mut self.lines, "op", event.op.as_bytes());
        self.path = event.path.as_deref().unwrap_or("/").into();
        if let Some(inode) = event.inode
            && let Some(record) = load(state, Family::Inodes, &keys::inode(inode))?
        {
            self.find_target(state, Target::Inode(inode, &record))?;
        }
        json::text(&mut self.lines, "path", &self.path);
        self.append_field(state, "inode", Value::of(event.inode, Value::Inode))?;
        for (key, text) in &event.fields {
            json::text(&mut self.lines, key, text.as_bytes());
        }
        let suppressed = Some(event.suppressed).filter(|count| *count > 0);
        self.append_field(state, "suppressed", Value::of(suppressed, Value::Number))
    }

    fn append_real_user(&mut self, state: &dyn KvRead, uid: Option<Uid>) -> Result<()> {
        if let Some(uid) = uid {
            json::text(
                &mut self.lines,
                "real_user",
                self.names.of(state, uid)?.as_bytes(),
            );
        }
        Ok(())
    }

    fn append(
        &mut self,
        state: &dyn KvRead,
        op: &str,
        target: Target<'_>,
        fields: &[(&str, Value<'_>)],
    ) -> Result<()> {
        self.append_request(state)?;
        self.append_real_user(state, self.command.real_user)?;
        self.lines.extend_from_slice(b",\"op\":\"");
        self.lines.extend_from_slice(op.as_bytes());
        self.lines.push(b'"');
        let inode = self.find_target(state, target)?;
        json::text(&mut self.lines, "path", &self.path);
        self.append_field(state, "inode", Value::Inode(inode))?;
        for (key, value) in fields {
            self.append_field(state, key, *value)?;
        }
        Ok(())
    }

    fn append_request(&mut self, state: &dyn KvRead) -> Result<()> {
        let out = &mut self.lines;
        let Some((session, number, uid)) = self.command.request else {
            out.extend_from_slice(b",\"user\":null");
            return Ok(());
        };
        if self.callers.len() >= CALLERS_MAX {
            self.callers.clear();
        }
        let caller = match self.callers.entry((session, uid)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                let name = match &self.user {
                    Some(name) => Some(name.clone()),
                    None => callers::find(state, session)?.map(|record| record.user),
                };
                unknown.insert(caller_fields(
                    state,
                    &mut self.names,
                    &name.unwrap_or_default(),
                    uid,
                )?)
            }
        };
        out.extend_from_slice(caller);
        out.extend_from_slice(b",\"request\":\"");
        json::number(out, session.0);
        out.push(b'.');
        json::number(out, number.0);
        out.push(b'"');
        Ok(())
    }

    /// Puts the path of `target` into the buffer, and returns its inode.
    fn find_target(&mut self, state: &dyn KvRead, target: Target<'_>) -> Result<InodeId> {
        match target {
            Target::Name(place, inode) => self.find_name(state, place).map(|()| inode),
            Target::Directory(inode) => self.find_directory(state, inode).map(|()| inode),
            Target::Inode(inode, record) => {
                if record.is_directory() {
                    self.find_directory(state, inode)?;
                } else if record.links > 0 {
                    let parent = record.parent;
                    let name = record.name.as_slice();
                    self.find_name(state, Place { parent, name })?;
                } else {
                    self.path.clear();
                    json::inode(&mut self.path, inode);
                }
                Ok(inode)
            }
        }
    }

    fn find_directory(&mut self, state: &dyn KvRead, directory: InodeId) -> Result<()> {
        self.paths.find(state, directory, &mut self.path)?;
        if self.path.is_empty() {
            self.path.push(b'/');
        }
        Ok(())
    }

    fn find_name(&mut self, state: &dyn KvRead, place: Place<'_>) -> Result<()> {
        self.paths.find(state, place.parent, &mut self.path)?;
        self.path.push(b'/');
        self.path.extend_from_slice(place.name);
        Ok(())
    }

    fn append_field(&mut self, state: &dyn KvRead, key: &str, value: Value<'_>) -> Result<()> {
        let out = &mut self.lines;
        match value {
            Value::Absent => {}
            Value::Number(number) => {
                json::key(out, key);
                json::number(out, number);
            }
            Value::Mode(mode) => {
                json::key(out, key);
                json::quoted(out, |out| json::digits::<8>(out, mode.into(), 4));
            }
            Value::Time(time) => {
                json::key(out, key);
                json::quoted(out, |out| TimeFormat::default().append(out, time));
            }
            Value::Inode(inode) => {
                json::key(out, key);
                json::quoted(out, |out| json::inode(out, inode));
            }
            Value::Text(bytes) => json::text(out, key, bytes),
            Value::Path(place) => {
                self.find_name(state, place)?;
                json::text(&mut self.lines, key, &self.path);
            }
        }
        Ok(())
    }
}

/// The names of all users, which are read at the first lookup.
#[derive(Debug, Default)]
struct Names(BTreeMap<Uid, String>);

impl Names {
    /// The name of a user, or else the uid.
    fn of(&mut self, state: &dyn KvRead, uid: Uid) -> Result<String> {
        if self.0.is_empty() {
            self.0.extend(
                callers::users(state)?
                    .into_iter()
                    .map(|user| (user.uid, user.name)),
            );
        }
        Ok(self.0.get(&uid).cloned().unwrap_or_else(|| uid.to_string()))
    }
}

/// The fields `user`, `uid` and, if the session's user acts for someone else, `on_behalf_of`.
fn caller_fields(state: &dyn KvRead, names: &mut Names, name: &str, uid: Uid) -> Result<Vec<u8>> {
    let mut fields = Vec::new();
    json::text(&mut fields, "user", name.as_bytes());
    json::key(&mut fields, "uid");
    json::number(&mut fields, uid.0.into());
    if callers::user(state, name)?.is_some_and(|user| user.uid != uid) {
        let other = names.of(state, uid)?;
        json::text(&mut fields, "on_behalf_of", other.as_bytes());
    }
    Ok(fields)
}
