//! Transactions: uploads and changes of names that take effect together, if their preconditions hold.
//!
//! A commit has three phases. A dry run finds errors before any data is sent. The files are then uploaded to unnamed
//! inodes, which no other client can see and which end with the session. One command finally names them all.

mod commit;
mod upload;

use crate::client::Client;
use crate::client::coordination::lock::PathLock;
use crate::file::progress::Progress;
use bytes::Bytes;
use quarry_common::error::{Code, Error};
use quarry_common::ids::SessionId;
use quarry_common::wire::meta::{
    Condition, Destination, Expected, FileVersion, NewMode, Removal, Step,
};
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::io::AsyncRead;

/// Changes that are committed atomically: all of them or none, also if the client or the leader dies.
///
/// Nothing happens before [`Transaction::commit`]. Preconditions refer to the state before the transaction, wherever
/// they stand. Changes are applied in order, and each sees the results of the earlier ones. A transaction has at most
/// 1,000 changes and 1,000 preconditions, and its files can have any size.
///
/// This publishes a file and adds it to a manifest, without losing the updates of other clients:
///
/// ```no_run
/// use quarry_client::{Client, FileVersion};
///
/// async fn publish_part(client: &Client) -> quarry_common::Result<()> {
///     loop {
///         // Take the version first: a change after this point fails the precondition.
///         let version = FileVersion::of(&client.stat(b"/data/manifest").await?);
///         let mut manifest = Vec::new();
///         client.read_to(b"/data/manifest", &mut manifest, None, None).await?;
///         manifest.extend_from_slice(b"parts/7.csv\n");
///
///         let mut transaction = client.transaction();
///         transaction
///             .unchanged(b"/data/manifest", version)
///             .mkdir_all(b"/data/parts", 0o755)
///             .put_file("7.csv", b"/data/parts/7.csv")
///             .put(b"/data/manifest", manifest);
///         match transaction.commit().await {
///             Ok(_) => return Ok(()),
///             Err(error) if error.is_precondition_failed() => continue,
///             Err(error) => return Err(error.into()),
///         }
///     }
/// }
/// ```
#[must_use = "a transaction does nothing until it is committed"]
pub struct Transaction {
    client: Client,
    items: Vec<Item>,
    /// The session of the lock under which the transaction must run.
    session: Option<SessionId>,
    progress: Option<Arc<Progress>>,
}

/// A precondition or a change.
enum Item {
    Condition(Condition),
    Step(Step),
    Put(Destination, Upload),
}

/// The contents of a file that a transaction creates.
#[non_exhaustive]
pub enum Upload {
    /// Bytes from memory, and the file's permissions.
    Bytes(Bytes, NewMode),
    /// A local regular file, with its permissions, modification time, holes and `user.` attributes. The transaction
    /// fails if the file changes while it is read.
    File(PathBuf),
    /// A stream, with these permissions. It cannot be read twice, so the upload is not repeated if the session is lost.
    Reader(Box<dyn AsyncRead + Send + Unpin>, NewMode),
    /// Like `File`, but a file that it replaces keeps its mode, owner, group and ACL.
    #[doc(hidden)]
    Spooled(PathBuf),
}

/// The result of a transaction that was committed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Committed {
    /// The new values of the counters, in the order of the additions.
    pub counters: Vec<i64>,
}

/// Why a transaction failed. It has changed nothing, unless the code is `UnknownOutcome`: it has then been applied
/// completely or not at all.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TransactionError {
    /// The precondition or change that failed, counted from 0 in the order in which they were added.
    pub index: Option<usize>,
    /// The cause.
    pub error: Error,
}

impl TransactionError {
    /// Whether a precondition was false.
    pub fn is_precondition_failed(&self) -> bool {
        self.error.code == Code::Changed
    }

    fn at(index: usize, error: Error) -> TransactionError {
        let index = Some(index);
        TransactionError { index, error }
    }
}

impl fmt::Display for TransactionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.error.fmt(f)
    }
}

impl std::error::Error for TransactionError {}

impl From<Error> for TransactionError {
    fn from(error: Error) -> TransactionError {
        TransactionError { index: None, error }
    }
}

impl From<TransactionError> for Error {
    fn from(failure: TransactionError) -> Error {
        failure.error
    }
}

fn exactly(path: &[u8]) -> Destination {
    Destination {
        path: path.to_vec(),
        name_in_directory: None,
    }
}

impl Client {
    /// Starts an empty [`Transaction`].
    pub fn transaction(&self) -> Transaction {
        Transaction {
            client: self.clone(),
            items: Vec::new(),
            session: None,
            progress: None,
        }
    }
}

impl Transaction {
    fn push(&mut self, item: Item) -> &mut Self {
        self.items.push(item);
        self
    }

    /// Adds any precondition.
    pub fn require(&mut self, path: &[u8], expected: Expected) -> &mut Self {
        let path = path.to_vec();
        self.push(Item::Condition(Condition { path, expected }))
    }

    /// Requires that nothing exists at `path`.
    pub fn absent(&mut self, path: &[u8]) -> &mut Self {
        self.require(path, Expected::Absent)
    }

    /// Requires that something exists at `path`.
    pub fn exists(&mut self, path: &[u8]) -> &mut Self {
        self.require(path, Expected::Exists)
    }

    /// Requires that `path` is still the same file with the same contents, or the same directory with the same entries.
    pub fn unchanged(&mut self, path: &[u8], version: FileVersion) -> &mut Self {
        self.require(path, Expected::Unchanged(version))
    }

    /// Adds any change that needs no upload.
    pub fn step(&mut self, step: Step) -> &mut Self {
        self.push(Item::Step(step))
    }

    /// Creates or replaces a file with contents of any kind.
    pub fn upload(&mut self, to: Destination, contents: Upload) -> &mut Self {
        self.push(Item::Put(to, contents))
    }

    /// Creates the file at `path` with mode 0644, or replaces it and [keeps its access](NewMode::keeping_access).
    pub fn put(&mut self, path: &[u8], contents: impl Into<Bytes>) -> &mut Self {
        let mode = NewMode::from(0o644).keeping_access();
        self.upload(exactly(path), Upload::Bytes(contents.into(), mode))
    }

    /// Creates or replaces the file at `path` with a copy of a [local file](Upload::File).
    pub fn put_file(&mut self, local: impl Into<PathBuf>, path: &[u8]) -> &mut Self {
        self.upload(exactly(path), Upload::File(local.into()))
    }

    /// Creates a directory.
    pub fn mkdir(&mut self, path: &[u8], mode: impl Into<NewMode>) -> &mut Self {
        self.step(Step::Mkdir {
            path: path.to_vec(),
            mode: mode.into(),
            parents: false,
        })
    }

    /// Creates a directory and its missing parents, unless it exists.
    pub fn mkdir_all(&mut self, path: &[u8], mode: impl Into<NewMode>) -> &mut Self {
        self.step(Step::Mkdir {
            path: path.to_vec(),
            mode: mode.into(),
            parents: true,
        })
    }

    /// Moves an entry to `to`, and replaces any entry there as rename(2) does. The two must be different files.
    pub fn rename(&mut self, from: &[u8], to: &[u8]) -> &mut Self {
        self.step(Step::Rename {
            from: from.to_vec(),
            to: exactly(to),
        })
    }

    /// Removes an entry, which must exist.
    pub fn remove(&mut self, path: &[u8], what: Removal) -> &mut Self {
        self.step(Step::Remove {
            path: path.to_vec(),
            what,
            force: false,
        })
    }

    /// Creates `new` as a hard link to `existing`.
    pub fn link(&mut self, existing: &[u8], new: &[u8]) -> &mut Self {
        self.step(Step::Link {
            existing: existing.to_vec(),
            to: exactly(new),
            force: false,
        })
    }

    /// Creates a symbolic link at `path` that points to `target`.
    pub fn symlink(&mut self, target: &[u8], path: &[u8]) -> &mut Self {
        self.step(Step::Symlink {
            target: target.to_vec(),
            to: exactly(path),
            force: false,
        })
    }

    /// Adds to a counter, like [`Client::counter_add`]. The new value is in [`Committed::counters`].
    pub fn counter_add(&mut self, path: &[u8], amount: i64, mode: impl Into<NewMode>) -> &mut Self {
        self.step(Step::Add {
            path: path.to_vec(),
            amount,
            mode: mode.into(),
        })
    }

    /// Commits only in the session that holds `lock`, which this client must have acquired. If the lock was lost, the
    /// transaction fails with `SessionLost`. Keep the lock until the commit has returned.
    pub fn while_holding(&mut self, lock: &PathLock) -> &mut Self {
        self.session = Some(lock.session());
        self
    }

    /// Counts the uploaded bytes in `progress`.
    pub fn progress(&mut self, progress: Arc<Progress>) -> &mut Self {
        self.progress = Some(progress);
        self
    }
}
