//! Keeps an endpoint's certificate valid: renews it at two thirds of its life, saves it, and picks up a better identity
//! that another process has put into its file.
//!
//! Servers and clients differ only in their [`Issuer`] and in the [`FileFormat`] of their files.

mod file;
mod policy;
mod rewrite;

#[cfg(test)]
mod tests;

pub use file::{FileFormat, IdentityFile};

use super::{Authority, Credential, Identity, Stage, Validity};
use crate::error::{Code, Error, Result};
use crate::net::Endpoint;
use crate::task;
use crate::time::Nanos;
use policy::{Schedule, Stored};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// How often the wall clock is read. Sleeping until the renewal date would miss steps of the clock and suspends.
const CHECK_CLOCK_EVERY: Duration = Duration::from_secs(1);

/// How often the files are read while the certificate is not due.
const CHECK_FILES_EVERY: Duration = Duration::from_secs(3);

/// How often saving is retried after it has failed.
const SAVE_AGAIN_AFTER: Duration = Duration::from_secs(60);

/// The source of renewed certificates.
pub trait Issuer: Send + Sync {
    /// Returns a renewal of `current` in PEM, or `None` if it is not due by the issuer's clock.
    fn renew(&self, current: &Credential) -> impl Future<Output = Result<Option<String>>> + Send;

    /// Whether to keep using an unexpired key although the file has a newer one. A change of key ends all connections
    /// and sessions.
    fn keeps_key(&self) -> impl Future<Output = bool> + Send {
        async { false }
    }
}

impl Issuer for Authority {
    async fn renew(&self, current: &Credential) -> Result<Option<String>> {
        self.renew_if_due(current, SystemTime::now())
    }
}

/// How renewal is going.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RenewalStatus {
    /// The dates of the certificate that a restart would use. If saving fails, they are older than those in use.
    pub validity: Validity,
    /// Why the latest attempt to renew or save the certificate failed.
    pub obstacle: Option<String>,
}

/// Renews the certificate of one endpoint.
pub struct Renewer<I> {
    endpoint: Endpoint,
    files: Vec<IdentityFile>,
    issuer: I,
    schedule: Schedule,
    /// Why the latest attempt to renew failed.
    failure: Option<String>,
    unsaved: Option<Unsaved>,
}

/// A file that could not be updated.
struct Unsaved {
    /// The dates of the certificate that it still holds.
    validity: Validity,
    error: String,
    tried_at: Instant,
}

impl<I: Issuer> Renewer<I> {
    /// Creates a renewer for the endpoint's identity, which is stored in `files`. Without files it renews in memory.
    pub fn new(
        endpoint: Endpoint,
        files: impl IntoIterator<Item = IdentityFile>,
        issuer: I,
    ) -> Renewer<I> {
        Renewer {
            endpoint,
            files: files.into_iter().collect(),
            issuer,
            schedule: Schedule::new(Instant::now()),
            failure: None,
            unsaved: None,
        }
    }

    /// The identity in use.
    pub fn identity(&self) -> Arc<Identity> {
        self.endpoint.identity()
    }

    /// How renewal is going.
    pub fn status(&self) -> RenewalStatus {
        match &self.unsaved {
            Some(unsaved) => RenewalStatus {
                validity: unsaved.validity,
                obstacle: Some(unsaved.error.clone()),
            },
            None => RenewalStatus {
                validity: self.identity().credential().validity(),
                obstacle: self.failure.clone(),
            },
        }
    }

    /// Runs until it is dropped, which is safe at any point. Calls `checked` after each check.
    pub async fn run_with(mut self, mut checked: impl FnMut(&Self) + Send) {
        let mut files_read_at = Instant::now();
        loop {
            tokio::time::sleep(CHECK_CLOCK_EVERY).await;
            if self.is_due() || files_read_at.elapsed() >= CHECK_FILES_EVERY {
                self.check_files().await;
                files_read_at = Instant::now();
            }
            self.renew_if_due().await;
            checked(&self);
        }
    }

    /// Runs until it is dropped, which is safe at any point.
    pub async fn run(self) {
        self.run_with(|_| ()).await;
    }

    /// Like [`Renewer::run`], and listed among a server's workers.
    pub async fn run_as_worker(self, workers: crate::worker::Workers) {
        let pace = crate::worker::Pace::Every(CHECK_CLOCK_EVERY);
        let worker = workers.register("certificate renewal", pace);
        self.run_with(|renewer| match &renewer.failure {
            Some(text) => worker.record(Err(&crate::Error::new(
                crate::Code::Configuration,
                text.clone(),
            ))),
            None => worker.record(Ok(())),
        })
        .await;
    }

    /// Adopts a better identity from the files, and updates those that hold an older certificate.
    pub async fn check_files(&mut self) {
        let mut is_behind = false;
        for file in self.files.clone() {
            let current = self.identity();
            let path = file.path().to_owned();
            let has_expired = SystemTime::now() > current.credential().not_after;
            let Some((relation, stored)) = blocking(move || file.inspect(&current)).await.flatten()
            else {
                continue;
            };
            is_behind |= relation == Stored::Older;
            let is_better = match relation {
                Stored::Renewed => true,
                Stored::Reissued => has_expired || !self.issuer.keeps_key().await,
                Stored::Same | Stored::Older | Stored::Unrelated => false,
            };
            if is_better {
                match self.endpoint.replace_identity(Arc::new(stored)) {
                    Ok(()) => tracing::info!("using the new certificate in {}", path.display()),
                    Err(error) => tracing::warn!("cannot use {}: {error}", path.display()),
                }
                self.failure = None;
                self.schedule = Schedule::new(Instant::now());
            }
        }
        let is_recent = |unsaved: &Unsaved| unsaved.tried_at.elapsed() < SAVE_AGAIN_AFTER;
        if !is_behind {
            self.unsaved = None;
        } else if !self.unsaved.as_ref().is_some_and(is_recent) {
            self.save(&self.identity()).await;
        }
    }

    /// Makes one attempt to renew the certificate if it is time for one. Failures are logged.
    pub async fn renew_if_due(&mut self) {
        if !self.schedule.should_ask(self.is_due(), Instant::now()) {
            return;
        }
        let failure = self.renew().await.err().map(|error| error.text);
        if let Some(failure) = &failure {
            let current = self.identity();
            let name = current.name();
            let now = Nanos::now();
            let validity = current.credential().validity();
            let text = format!(
                "cannot renew the certificate of {} {}, which {}: {failure}",
                name.role,
                name.id(),
                validity.describe(now)
            );
            match validity.stage(now) {
                Stage::Valid | Stage::Due => tracing::info!("{text}"),
                Stage::Expiring | Stage::Expired => tracing::warn!("{text}"),
            }
        }
        self.failure = failure;
        self.schedule.handle_attempt(self.is_due(), Instant::now());
    }

    fn is_due(&self) -> bool {
        SystemTime::now() >= self.identity().credential().renew_at()
    }

    async fn renew(&mut self) -> Result<()> {
        let current = self.identity();
        let Some(certificate) = self.issuer.renew(current.credential()).await? else {
            if !self.is_due() {
                return Ok(());
            }
            let text = "it is not due by the leader's clock: 'quarry doctor' compares the clocks";
            return Err(Error::new(Code::Configuration, text));
        };
        let renewed = Arc::new(current.with_certificate(&certificate)?);
        let relation = Stored::of(
            renewed.credential(),
            current.credential(),
            SystemTime::now(),
        );
        if relation != Stored::Renewed {
            let text = "the new certificate does not extend the current one";
            return Err(Error::new(Code::Configuration, text));
        }
        // Saved first, so that a certificate that peers have seen also survives a crash.
        self.save(&renewed).await;
        self.endpoint.set_identity(Arc::clone(&renewed))?;
        let left = renewed.credential().validity().describe(Nanos::now());
        tracing::info!("renewed the certificate of {}: it {left}", renewed.name());
        Ok(())
    }

    /// Writes `renewed` to the files that hold an older certificate for its key. Warns once until that succeeds.
    async fn save(&mut self, renewed: &Arc<Identity>) {
        let mut unsaved = None;
        for file in self.files.clone() {
            let renewed = Arc::clone(renewed);
            let failed = blocking(move || {
                let (Stored::Older, stored) = file.inspect(&renewed)? else {
                    return None;
                };
                Some(Unsaved {
                    error: file.save_renewal(&renewed).err()?.text,
                    validity: stored.credential().validity(),
                    tried_at: Instant::now(),
                })
            });
            unsaved = failed.await.flatten().or(unsaved);
        }
        if let (None, Some(unsaved)) = (&self.unsaved, &unsaved) {
            tracing::warn!(
                "{}: the certificate was renewed in memory only, and the one in the file {}; \
                 make its directory writable, or replace the file in time",
                unsaved.error,
                unsaved.validity.describe(Nanos::now())
            );
        }
        self.unsaved = unsaved;
    }
}

/// Runs file IO on a blocking thread. `None` if the runtime is shutting down.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    task::spawn_blocking(work).await.ok()
}
