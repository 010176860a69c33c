//! What an open file may be read and written with, whatever becomes of its mode: openings, as the metaserver gave them.

use crate::client::{Client, Shared};
use crate::meta::unexpected;
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::limits::OPENING_LIFE;
use quarry_common::time::Nanos;
use quarry_common::token::Opening;
use quarry_common::wire::meta::{Attr, Caller, Read, ReadReply};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

/// Openings with less than half of their life left are renewed, which is looked for so often.
const RENEW_EVERY: Duration = Duration::from_secs(3600);

const _: () = assert!(RENEW_EVERY.as_secs() * 4 < OPENING_LIFE.as_secs());

/// The openings of one file, shared by all who have it open here.
#[derive(Clone, Debug, Default)]
pub(crate) struct OpenFileTokens(Arc<Mutex<Vec<Opening>>>);

impl OpenFileTokens {
    fn lock(&self) -> MutexGuard<'_, Vec<Opening>> {
        self.0.lock().expect("nobody panics with this lock")
    }

    /// Those that there are.
    pub fn all(&self) -> Vec<Opening> {
        self.lock().clone()
    }

    /// Adds one, in the place of those that allow no more.
    pub fn add(&self, new: Opening) {
        let mut all = self.lock();
        all.retain(|old| old.inode != new.inode || old.may | new.may != new.may);
        all.push(new);
    }

    /// Adds one if there is any.
    pub fn add_all(&self, new: Option<Opening>) {
        new.into_iter().for_each(|new| self.add(new));
    }

    /// These and others: for what reads one file and writes another.
    pub fn with(&self, others: &OpenFileTokens) -> OpenFileTokens {
        let both = [self.all(), others.all()].concat();
        OpenFileTokens(Arc::new(Mutex::new(both)))
    }

    /// Those that are to be renewed at that time, in seconds since 1970.
    fn due(&self, now: u64) -> Vec<Opening> {
        let due = |opening: &&Opening| opening.expires_at < now + OPENING_LIFE.as_secs() / 2;
        self.lock().iter().filter(due).cloned().collect()
    }
}

/// On whose behalf something is asked: of an admin's requests, whom it acts for; and what that one has open.
#[derive(Clone, Copy, Debug, Default)]
pub struct Credentials<'a> {
    /// Whom an admin acts for.
    pub act_as: Option<&'a Caller>,
    /// Files that the request is about.
    pub opened: &'a [Opening],
}

impl<'a> From<Option<&'a Caller>> for Credentials<'a> {
    fn from(act_as: Option<&'a Caller>) -> Credentials<'a> {
        Credentials {
            act_as,
            opened: &[],
        }
    }
}

impl Client {
    /// Whether the caller may do all that with an inode (bits of a class of a mode, as access(2) has them); its attributes, and what lets it
    /// go on.
    pub(crate) async fn open_token(
        &self,
        inode: InodeId,
        want: u8,
    ) -> Result<(Attr, Option<Opening>)> {
        let view = self.view();
        match self.read(Read::Open { view, inode, want }).await? {
            ReadReply::Opened { attr, opening } => Ok((attr, opening)),
            _ => Err(unexpected("whether a file may be opened")),
        }
    }

    /// Refuses what the caller may not do with an inode: bits of a class of a mode, as access(2) has them.
    ///
    /// # Errors
    /// `AccessDenied`, `Stale`.
    pub async fn check_access(&self, inode: InodeId, want: u8) -> Result<Attr> {
        Ok(self.open_token(inode, want).await?.0)
    }

    /// The same client, which has an inode open from now on: whatever becomes of its mode.
    ///
    /// # Errors
    /// `AccessDenied`, `Stale`.
    pub async fn with_open_file(&self, inode: InodeId, want: u8) -> Result<(Client, Attr)> {
        let (attr, opening) = self.open_token(inode, want).await?;
        let client = self.itself();
        client.tokens.add_all(opening);
        Ok((client, attr))
    }

    /// Renews what is open for long; one that can not be renewed counts until it ends.
    async fn renew_tokens(&self, tokens: &OpenFileTokens) {
        let now = Nanos::now().parts().0.max(0).unsigned_abs();
        for Opening { inode, may, .. } in tokens.due(now) {
            match self.open_token(inode, may).await {
                Ok((_, Some(new))) => tokens.add(new),
                Ok((_, None)) => {}
                Err(error) if error.code == Code::Stale => {}
                Err(error) => tracing::warn!(%inode, %error, "what is open can not be renewed"),
            }
        }
    }
}

/// Renews what is open for long; ends with the client.
pub(crate) fn spawn_renewer(client: Weak<Shared>) {
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(RENEW_EVERY).await;
            let Some(shared) = client.upgrade() else {
                return;
            };
            for file in shared.shared_files.all() {
                let client = file.client();
                client.renew_tokens(&client.tokens).await;
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opening(may: u8, expires_at: u64) -> Opening {
        Opening {
            expires_at,
            ..Opening::unsigned(InodeId(7), may)
        }
    }

    #[test]
    fn a_file_has_one_opening_for_each_thing_and_renews_the_old_ones() {
        let tokens = OpenFileTokens::default();
        let life = OPENING_LIFE.as_secs();
        tokens.add(opening(4, life));
        tokens.add(opening(2, life + 100));
        assert_eq!(tokens.all().len(), 2);
        assert_eq!(tokens.due(life / 2 + 1), [opening(4, life)]);
        tokens.add(opening(4, 2 * life));
        assert_eq!(tokens.due(life / 2 + 1), []);
        tokens.add(opening(6, 3 * life));
        assert_eq!(tokens.all(), [opening(6, 3 * life)]);
        tokens.add(opening(4, 4 * life));
        assert_eq!(tokens.with(&tokens).all().len(), 4);
    }
}
