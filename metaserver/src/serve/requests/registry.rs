//! Caches all accounts until they change, so that their number does not affect the cost of a request.

use super::protected::Protected;
use crate::serve::ShardService;
use quarry_common::Result;
use quarry_common::sync::lock;
use quarry_common::wire::meta::User;
use quarry_common::wire::meta::account::AccountReply;
use quarry_common::wire::meta::roles::Registry;
use quarry_metaserver_state::cluster::accounts;
use quarry_metaserver_store::blocking;
use std::sync::Arc;

/// A page of users ends at about this many bytes.
const PAGE_LEN: usize = 1 << 20;

/// The accounts after one change.
#[derive(Debug)]
pub(in crate::serve) struct CachedRegistry {
    pub all: Registry,
    pub protected: Arc<Protected>,
}

/// An upper bound on the encoded length.
fn user_len(user: &User) -> usize {
    user.name.len() + 12 + 5 * user.gids.len()
}

/// Makes a long list fit into a reply that has no pages, by omitting the groups of users who cannot log in there.
pub(in crate::serve) fn shorten(users: &mut [User], can_log_in: impl Fn(&User) -> bool) {
    if users.iter().map(user_len).sum::<usize>() > PAGE_LEN {
        for user in users.iter_mut().filter(|user| !can_log_in(user)) {
            user.gids.clear();
        }
    }
}

impl CachedRegistry {
    /// The page whose users start at the index `from`.
    pub fn page(&self, from: usize) -> AccountReply {
        let mut page = match from {
            0 => self.all.clone(),
            _ => Registry {
                changes: self.all.changes,
                ..Registry::default()
            },
        };
        let rest = self.all.accounts.users.get(from..).unwrap_or(&[]);
        let mut len = 0;
        let fitting = rest.iter().take_while(|user| {
            len += user_len(user);
            len <= PAGE_LEN
        });
        page.accounts.users = fitting.cloned().collect();
        let more = page.accounts.users.len() < rest.len();
        AccountReply::Page {
            page: Some(Box::new(page)),
            more,
        }
    }
}

impl ShardService {
    /// The current accounts. It needs feature level 2, before which changes are not counted.
    pub(in crate::serve) fn registry(&self) -> Result<Arc<CachedRegistry>> {
        blocking(|| {
            let mut cached = lock(&self.handlers.registry);
            let view = self.kv.view();
            let changes = Some(accounts::changes(&*view)?);
            if let Some(current) = cached.as_ref().filter(|known| known.all.changes == changes) {
                return Ok(Arc::clone(current));
            }
            let all = Registry {
                changes,
                accounts: accounts::all(&*view)?,
                roles: accounts::roles(&*view)?,
                imported: accounts::imported(&*view)?,
            };
            let protected = Arc::new(Protected::of(&all.accounts));
            Ok(Arc::clone(
                cached.insert(Arc::new(CachedRegistry { all, protected })),
            ))
        })
    }
}
