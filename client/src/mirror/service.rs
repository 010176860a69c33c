//! Lets a mirror's service and the rounds that an operator runs by hand take turns.
//!
//! A round by hand takes the mirror over, and returns it when it is complete. Meanwhile it sends heartbeats, so that the
//! service can take the mirror back from one that has failed or was killed.

use super::notes::Notes;
use super::record::{self, TAKEN_OVER};
use super::refuse;
use super::round::Runner;
use super::snapshots::complete_snapshots;
use crate::client::Client;
use crate::client::namespace::if_found;
use crate::tree::Transfer;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::mirror::Mirror;
use serde::{Deserialize, Serialize};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The runner of a mirror whose service has exited with an error.
pub const NO_RUNNER: u64 = 0;

/// The attempts to take a mirror over from a process that keeps making progress.
const CLAIMS_MAX: usize = 20;

const POLL: Duration = Duration::from_millis(500);
const HEARTBEAT: Duration = Duration::from_secs(4);

/// How long a service waits for a silent runner before it takes the mirror over. This spans several heartbeats and a
/// leader election.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(15);

/// The settings of a target's latest service, or else of its latest round. This is a stored format.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Registration {
    keep: usize,
    max_lag: Duration,
    /// The number of the service's runner.
    service: Option<u64>,
}

async fn registration(client: &Client, dir: InodeId) -> Result<Notes<(), Registration>> {
    Notes::read(client, &format!("service/{:x}", dir.0)).await
}

pub(super) async fn unregister(client: &Client, dir: InodeId) -> Result<()> {
    registration(client, dir).await?.replace(&[].into()).await
}

/// The target of a mirror, as one runner sees it.
struct TargetHandle<'a> {
    client: &'a Client,
    path: Vec<u8>,
    runner: u64,
}

fn runner_of(mirror: &Mirror) -> Option<u64> {
    let state = mirror.target.as_ref()?;
    (!state.is_promoting).then_some(state.runner)
}

impl TargetHandle<'_> {
    async fn dir(&self) -> Result<Option<InodeId>> {
        let dir = if_found(self.client.directory(&self.path).await);
        dir.map_err(|error| error.context("the target"))
    }

    /// The record, unless the mirror is new or promoted.
    async fn record(&self) -> Result<Option<Mirror>> {
        let dir = self.dir().await?;
        let mut all = record::list(self.client).await?.all.into_iter();
        Ok(all.find(|mirror| Some(mirror.here.dir) == dir && runner_of(mirror).is_some()))
    }

    /// Replaces the mirror's runner if it is `from`. With `to` equal to it, this is a heartbeat.
    async fn pass(&self, from: u64, to: u64) -> Result<()> {
        let Some(mirror) = self.record().await? else {
            return Ok(());
        };
        let change = |mut record: Option<Mirror>, _| {
            match record.as_mut().and_then(|record| record.target.as_mut()) {
                Some(state) if state.runner == from && !state.is_promoting => state.runner = to,
                _ => return refuse(TAKEN_OVER),
            }
            Ok(record)
        };
        match record::update(self.client, mirror.id(), change).await {
            Err(error) if error.code == Code::Configuration => Ok(()),
            passed => passed.map(drop),
        }
    }

    /// Stores the settings if this runner has the mirror. Those of a round by hand never replace a service's.
    async fn register(&self, new: Registration) -> Result<()> {
        let is_ours = |mirror: &Mirror| runner_of(mirror) == Some(self.runner);
        let Some(mirror) = self.record().await?.filter(is_ours) else {
            return Ok(());
        };
        let notes = registration(self.client, mirror.here.dir).await?;
        match notes.entries.get(&()) {
            Some(old) if old.service.is_some() && new.service.is_none() => Ok(()),
            _ => notes.replace(&[((), new)].into()).await,
        }
    }

    async fn keep_alive(&self, own: Registration) -> Infallible {
        loop {
            tokio::time::sleep(HEARTBEAT).await;
            let sent = match own.service {
                Some(_) => self.register(own).await,
                None => self.pass(self.runner, self.runner).await,
            };
            if let Err(error) = sent {
                tracing::debug!(%error, "cannot send the heartbeat of a mirror");
            }
        }
    }

    /// Waits while a round by hand has the mirror. Fails if another service has it.
    async fn wait(&self) -> Result<()> {
        let mut serial = None;
        let mut since = Instant::now();
        while let Some(mirror) = self.record().await?
            && let Some(other) = runner_of(&mirror).filter(|other| *other != self.runner)
        {
            let notes = registration(self.client, mirror.here.dir).await?;
            if notes.entries.values().any(|one| one.service == Some(other)) {
                return refuse("another service has taken the mirror over");
            }
            if serial.replace(mirror.serial) != Some(mirror.serial) {
                since = Instant::now();
            } else if since.elapsed() > HEARTBEAT_TIMEOUT {
                self.pass(other, self.runner).await?;
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }
}

impl Runner {
    fn target_handle<'a>(&self, client: &'a Client) -> TargetHandle<'a> {
        TargetHandle {
            client,
            path: self.settings.target.clone(),
            runner: self.number,
        }
    }

    async fn registered_round(
        &mut self,
        source: &Client,
        handle: &TargetHandle<'_>,
        transfer: &Arc<Transfer>,
        service: Option<u64>,
    ) -> Result<String> {
        let own = Registration {
            keep: self.settings.keep,
            max_lag: self.settings.max_lag,
            service,
        };
        let round = async {
            for _ in 1..CLAIMS_MAX {
                match self.catch_up(source, handle.client, transfer).await {
                    Err(error) if error.code == Code::Changed => {}
                    done => return done,
                }
            }
            self.catch_up(source, handle.client, transfer).await
        };
        let name = tokio::select! {
            name = round => name?,
            never = handle.keep_alive(own) => match never {},
        };
        handle.register(own).await?;
        Ok(name)
    }

    /// Runs one round of a service, after any round by hand.
    ///
    /// # Errors
    /// As [`Runner::catch_up`].
    #[inline(never)]
    pub fn serve<'a>(
        &'a mut self,
        source: &'a Client,
        target: &'a Client,
        transfer: &'a Arc<Transfer>,
    ) -> BoxFuture<'a, Result<String>> {
        Box::pin(async move {
            let handle = self.target_handle(target);
            loop {
                if self.has_run {
                    handle.wait().await?;
                }
                let synced = handle.record().await?.and_then(|old| old.synced);
                let own = Some(self.number);
                let done = self.registered_round(source, &handle, transfer, own).await;
                let may_be_fenced =
                    |error: &Error| matches!(error.code, Code::Configuration | Code::ReadOnly);
                let was_taken = |now: Mirror| runner_of(&now) != own || now.synced != synced;
                if !(self.has_run
                    && done.as_ref().is_err_and(may_be_fenced)
                    && handle.record().await?.is_some_and(was_taken))
                {
                    return done;
                }
            }
        })
    }

    /// Runs a round by hand. Without `keep` or `max_lag`, it uses those that the mirror has.
    ///
    /// # Errors
    /// As [`Runner::catch_up`].
    #[inline(never)]
    pub fn run_once<'a>(
        &'a mut self,
        source: &'a Client,
        target: &'a Client,
        transfer: &'a Arc<Transfer>,
        keep: Option<usize>,
        max_lag: Option<Duration>,
    ) -> BoxFuture<'a, Result<String>> {
        Box::pin(async move {
            let handle = self.target_handle(target);
            let before = handle.record().await?;
            let registered = match handle.dir().await? {
                Some(dir) => registration(target, dir).await?.entries.remove(&()),
                None => None,
            };
            let usual = match (registered, &before) {
                (Some(old), _) => (old.keep, old.max_lag),
                (None, Some(old)) => {
                    let kept = complete_snapshots(target, old.here.dir, old.id()).await?;
                    (self.settings.keep.max(kept.len()), old.max_lag)
                }
                (None, None) => (self.settings.keep, self.settings.max_lag),
            };
            self.settings.keep = keep.unwrap_or(usual.0);
            self.settings.max_lag = max_lag.unwrap_or(usual.1);
            let name = self
                .registered_round(source, &handle, transfer, None)
                .await?;
            if let Some(previous) = before
                .as_ref()
                .and_then(runner_of)
                .filter(|one| *one != NO_RUNNER)
            {
                handle.pass(self.number, previous).await?;
            }
            Ok(name)
        })
    }

    /// Lets the target's cluster report a service that exits with an error, or that has never reached its source.
    #[inline(never)]
    pub fn record_outage<'a>(&'a self, target: &'a Client, is_final: bool) -> BoxFuture<'a, ()> {
        let recorded = async move {
            let handle = self.target_handle(target);
            let max_lag = self.settings.max_lag;
            match handle.record().await? {
                Some(_) if self.has_run && is_final => handle.pass(self.number, NO_RUNNER).await,
                Some(old) if old.max_lag > max_lag && old.peer.path == self.settings.source => {
                    let lower =
                        |old: Option<Mirror>, _| Ok(old.map(|old| Mirror { max_lag, ..old }));
                    record::update(target, old.id(), lower).await.map(drop)
                }
                _ => Ok(()),
            }
        };
        Box::pin(async move {
            if let Err(error) = recorded.await {
                tracing::debug!(%error, "cannot record the outage of a mirror");
            }
        })
    }
}
