//! Transfers the records that shard 0 owns to the other shards.

use super::{Request, call};
use crate::shards::link::Host;
use quarry_common::ids::{ShardId, Version};
use quarry_common::limits::SHARDS_MAX;
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::copies::{self, Change, Page, Stamp, Update};
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_store::blocking;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

/// A leader's in-memory state for sending or receiving copies.
#[derive(Debug, Default)]
pub struct Copier {
    /// In shard 0: the update that each shard is fetching, if it has several pages. They must all come from one state.
    sending: Mutex<BTreeMap<ShardId, Update>>,
    /// In other shards: how many fetches have begun.
    begun: AtomicU64,
    /// The number and the outcome of the last fetch that ended. It is locked during a fetch.
    last: tokio::sync::Mutex<Option<(u64, Result<()>)>>,
}

impl Copier {
    /// Brings this shard's copy up to everything that shard 0 acknowledged before the call. Calls that arrive during one
    /// fetch share the next. Does nothing in shard 0. Cancel-safe.
    ///
    /// # Errors
    /// `Unreachable` if shard 0 has no leader, or that of a proposal.
    pub async fn catch_up(&self, host: &dyn Host) -> Result<()> {
        if host.shard() == ShardId::FIRST {
            return Ok(());
        }
        let begun_before = self.begun.load(Ordering::Acquire);
        let mut last = self.last.lock().await;
        if let Some((_, outcome)) = last.as_ref().filter(|(number, _)| *number > begun_before) {
            return outcome.clone();
        }
        let number = self.begun.fetch_add(1, Ordering::AcqRel) + 1;
        let outcome = match fetch(host).await {
            // The last command of a cancelled fetch was applied in between, or shard 0 has a new leader.
            Err(error) if error.code == Code::Changed => fetch(host).await,
            outcome => outcome,
        };
        *last = Some((number, outcome.clone()));
        outcome
    }

    /// Answers [`Request::Fetch`] in shard 0.
    ///
    /// # Errors
    /// `Changed` for a later page of an update that this leader did not begin.
    pub async fn send_page(
        &self,
        host: &dyn Host,
        shard: ShardId,
        from: Stamp,
        index: u32,
    ) -> Result<Option<Page>> {
        if host.shard() != ShardId::FIRST || shard.0 >= SHARDS_MAX {
            let text = format!("shard {shard} cannot copy from shard {}", host.shard());
            return Err(Error::new(Code::Invalid, text));
        }
        if index == 0 {
            let view = host.read().await?;
            let Some(update) = blocking(|| Update::since(&*view, from))? else {
                return Ok(None);
            };
            if let [page] = update.pages() {
                return Ok(Some(page.clone()));
            }
            self.sending().insert(shard, update);
        }
        let mut sending = self.sending();
        let page = sending
            .get(&shard)
            .and_then(|update| update.pages().get(index as usize));
        let Some(page) = page.filter(|page| page.from == from).cloned() else {
            let text = format!("the update for shard {shard} was interrupted: try again");
            return Err(Error::new(Code::Changed, text));
        };
        if page.is_last {
            sending.remove(&shard);
        }
        Ok(Some(page))
    }

    fn sending(&self) -> MutexGuard<'_, BTreeMap<ShardId, Update>> {
        lock(&self.sending)
    }
}

/// Fetches and applies one update.
async fn fetch(host: &dyn Host) -> Result<()> {
    let shard = host.shard();
    let from = copies::stamp(&*host.view())?;
    let mut index = 0;
    loop {
        let request = Request::Fetch { shard, from, index };
        let Some(page) = call::<Option<Page>>(host, ShardId::FIRST, request).await? else {
            return Ok(());
        };
        let is_last = page.is_last;
        let action = Action::Copies(Change::Page { shard, page });
        host.propose(Version::default(), action).await?;
        if is_last {
            return Ok(());
        }
        index += 1;
    }
}
