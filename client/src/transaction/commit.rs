//! Checks a transaction's limits, and runs the phases of its commit.

use super::upload::{self, PendingFile, PendingFiles};
use super::{Committed, Item, Transaction, TransactionError, Upload};
use crate::client::Client;
use crate::client::files::publish::is_upload_retryable;
use crate::context::commit::RETRIES_MAX;
use crate::file::progress::Progress;
use quarry_common::codec;
use quarry_common::error::{Code, Error};
use quarry_common::ids::SessionId;
use quarry_common::limits::{INLINE_LEN_MAX, MUTATION_LEN_MAX, TRANSACTION_STEPS_MAX};
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::{self as wire, Outcome, Position, Staged, Step};
use std::sync::Arc;
use tokio::task::JoinSet;

/// Files that are uploaded concurrently.
const UPLOADS_AT_ONCE: usize = 16;

/// The limit on the encoded size of a transaction without its inline contents, which is mostly that of its paths.
const PATHS_LEN_MAX: usize = 1 << 20;

const _: () =
    assert!(PATHS_LEN_MAX + TRANSACTION_STEPS_MAX * 2 * INLINE_LEN_MAX < MUTATION_LEN_MAX);

/// A file to upload.
struct Pending {
    /// The position of its `Put` among the steps.
    step: usize,
    path: Vec<u8>,
    /// `None` once a stream has been read.
    contents: Option<Upload>,
}

/// A transaction in the form in which it is sent. Until its files are uploaded, they are empty.
struct Plan {
    client: Client,
    session: Option<SessionId>,
    progress: Option<Arc<Progress>>,
    request: wire::Transaction,
    /// For each condition and each step, its index among all items.
    condition_indexes: Vec<usize>,
    step_indexes: Vec<usize>,
    uploads: Vec<Pending>,
}

impl Transaction {
    /// Uploads the files, and then applies all changes atomically and exactly once. They are durable when this returns.
    ///
    /// If the future is dropped, the transaction is applied completely or not at all.
    ///
    /// # Errors
    /// - `Changed` if a precondition is false: see [`TransactionError::is_precondition_failed`].
    /// - The error of the change that failed, such as `NotFound` or `AccessDenied`.
    /// - `TooBig`, before anything is uploaded, if the transaction exceeds a limit.
    /// - `NotSupported` while the cluster is at feature level 1.
    /// - `UnknownOutcome` if no reply to the commit arrived in time. After any other error nothing has changed.
    pub async fn commit(self) -> Result<Committed, TransactionError> {
        let mut plan = Plan::of(self).await?;
        if !plan.uploads.iter().all(Pending::is_inline) {
            plan.dry_run().await?;
        }
        let mut retries = 0;
        loop {
            match plan.upload_and_send().await {
                Err(failure)
                    if is_upload_retryable(&failure.error)
                        && plan.is_repeatable()
                        && retries < RETRIES_MAX =>
                {
                    tracing::info!(error = %failure, "uploading the transaction's files again");
                    retries += 1;
                }
                done => return done,
            }
        }
    }

    /// Checks whether the transaction would be committed now, without uploading or changing anything. Files that it
    /// puts count as empty.
    ///
    /// # Errors
    /// Same as [`Transaction::commit`].
    pub async fn dry_run(self) -> Result<Committed, TransactionError> {
        Plan::of(self).await?.dry_run().await
    }
}

/// The paths in the cluster that an item names.
fn paths(item: &Item) -> Vec<&[u8]> {
    match item {
        Item::Condition(condition) => vec![&condition.path],
        Item::Put(to, _) | Item::Step(Step::Put { to, .. } | Step::Symlink { to, .. }) => {
            vec![&to.path]
        }
        Item::Step(
            Step::Rename { from, to }
            | Step::Link {
                existing: from, to, ..
            },
        ) => {
            vec![from, &to.path]
        }
        Item::Step(
            Step::Mkdir { path, .. } | Step::Remove { path, .. } | Step::Add { path, .. },
        ) => {
            vec![path]
        }
    }
}

fn check_limits(request: &wire::Transaction) -> Result<(), Error> {
    let (steps, conditions) = (request.steps.len(), request.conditions.len());
    let text = if steps.max(conditions) > TRANSACTION_STEPS_MAX {
        format!(
            "the transaction has {steps} changes and {conditions} preconditions, the limit is \
             {TRANSACTION_STEPS_MAX} of each: upload a larger set of files to a new directory, and \
             move that into place in the transaction"
        )
    } else if codec::encode(request).len() > PATHS_LEN_MAX {
        "the paths of the transaction exceed 1 MiB in total: split it".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::new(Code::TooBig, text))
}

/// Turns the unknown outcome of a request that changes nothing visible into a definite failure.
fn not_committed(mut error: Error) -> Error {
    if error.code == Code::UnknownOutcome {
        error.code = Code::Unreachable;
    }
    error
}

impl Plan {
    /// Splits the items into conditions, steps and uploads, and checks all that needs no request.
    async fn of(transaction: Transaction) -> Result<Plan, TransactionError> {
        let mut plan = Plan {
            client: transaction.client,
            session: transaction.session,
            progress: transaction.progress,
            request: wire::Transaction::default(),
            condition_indexes: Vec::new(),
            step_indexes: Vec::new(),
            uploads: Vec::new(),
        };
        for (index, item) in transaction.items.into_iter().enumerate() {
            let added = plan.add(index, item).await;
            added.map_err(|error| TransactionError::at(index, error))?;
        }
        check_limits(&plan.request)?;
        Ok(plan)
    }

    async fn add(&mut self, index: usize, item: Item) -> Result<(), Error> {
        for path in paths(&item) {
            self.client.begin(path)?;
        }
        let step = match item {
            Item::Condition(condition) => {
                self.request.conditions.push(condition);
                self.condition_indexes.push(index);
                return Ok(());
            }
            Item::Step(step) => step,
            Item::Put(to, contents) => {
                if let Upload::File(local) | Upload::Spooled(local) = &contents {
                    upload::check_local(local.clone()).await?;
                }
                self.uploads.push(Pending {
                    step: self.request.steps.len(),
                    path: to.path.clone(),
                    contents: Some(contents),
                });
                Step::Put {
                    to,
                    contents: Staged::Inline(Vec::new()),
                    mode: 0o600.into(),
                    mtime: None,
                }
            }
        };
        self.request.steps.push(step);
        self.step_indexes.push(index);
        Ok(())
    }

    fn is_repeatable(&self) -> bool {
        self.session.is_none() && self.uploads.iter().all(|file| file.contents.is_some())
    }

    async fn dry_run(&mut self) -> Result<Committed, TransactionError> {
        let request = wire::Transaction {
            dry_run: true,
            ..self.request.clone()
        };
        self.send(request).await.map_err(|mut failure| {
            failure.error = not_committed(failure.error);
            failure
        })
    }

    async fn send(&mut self, request: wire::Transaction) -> Result<Committed, TransactionError> {
        match self.client.transact(self.session, &request).await? {
            Outcome::Committed { counters, .. } => Ok(Committed { counters }),
            Outcome::Aborted { at, error } => {
                let index = match at {
                    Position::Condition(at) => self.condition_indexes.get(at as usize),
                    Position::Step(at) => self.step_indexes.get(at as usize),
                };
                let index = index.copied();
                Err(TransactionError { index, error })
            }
        }
    }

    #[inline(never)]
    fn upload_and_send(&mut self) -> BoxFuture<'_, Result<Committed, TransactionError>> {
        Box::pin(async move {
            let pending = Arc::new(PendingFiles::new(
                self.client.clone(),
                self.progress.clone(),
            ));
            let mut request = self.request.clone();
            let mut waiting = self.uploads.iter_mut();
            let mut running = JoinSet::new();
            loop {
                while running.len() < UPLOADS_AT_ONCE
                    && let Some(file) = waiting.next()
                {
                    let pending = pending.clone();
                    let step = file.step;
                    let path = file.path.clone();
                    let contents = file.take()?;
                    running.spawn(async move { (step, pending.add(&path, contents).await) });
                }
                let Some(joined) = running.join_next().await else {
                    break;
                };
                let failed = |error| Error::bug("an upload task failed").with_source(error);
                let (step, uploaded) = joined.map_err(failed)?;
                let index = self.step_indexes[step];
                let file =
                    uploaded.map_err(|error| TransactionError::at(index, not_committed(error)))?;
                fill_in(&mut request.steps[step], file);
            }
            let committed = self.send(request).await?;
            pending.handle_committed();
            Ok(committed)
        })
    }
}

fn fill_in(step: &mut Step, file: PendingFile) {
    if let Step::Put {
        contents,
        mode,
        mtime,
        ..
    } = step
    {
        (*contents, *mode, *mtime) = (file.contents, file.mode, file.mtime);
    }
}

impl Pending {
    /// Whether the contents are known to travel in the request itself.
    fn is_inline(&self) -> bool {
        matches!(&self.contents, Some(Upload::Bytes(bytes, _)) if bytes.len() <= INLINE_LEN_MAX)
    }

    /// Returns the contents, and keeps a copy if they can be read again.
    fn take(&mut self) -> Result<Upload, Error> {
        let copy = match &self.contents {
            Some(Upload::Bytes(bytes, mode)) => Some(Upload::Bytes(bytes.clone(), *mode)),
            Some(Upload::File(local)) => Some(Upload::File(local.clone())),
            Some(Upload::Spooled(local)) => Some(Upload::Spooled(local.clone())),
            Some(Upload::Reader(..)) | None => None,
        };
        let contents = std::mem::replace(&mut self.contents, copy);
        contents.ok_or_else(|| Error::bug("a stream was to be uploaded twice"))
    }
}
