//! Decides whose share of the queues a request uses.
//!
//! A certificate has only a name. The leader knows the uid, and whether the account may act for others. Until it has
//! replied, all connections with one name have one share.

use super::overload::Requester;
use quarry_common::fair_queue::ClientId;
use quarry_common::identity::{PeerName, Role};
use quarry_common::ids::Uid;
use quarry_common::sync::lock;
use quarry_common::wire::meta::workers::{IDENTIFIED_MAX, ShareOwner};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

struct Account {
    by_name: ClientId,
    owner: Mutex<Option<ShareOwner>>,
}

struct Entry {
    account: Arc<Account>,
    /// The leader's count of account changes at the last lookup.
    as_of: Option<u64>,
}

/// The users who are connected, or have been since the accounts last changed.
#[derive(Default)]
pub(crate) struct Users(Mutex<BTreeMap<String, Entry>>);

/// The shares that one connection may use.
#[derive(Clone)]
pub(crate) struct Shares {
    connection: ClientId,
    /// `None` for a server.
    account: Option<Arc<Account>>,
}

impl Shares {
    /// The requester of a stream that claims to be on behalf of a user.
    pub fn requester(&self, claimed: Option<Uid>) -> Requester {
        let within = |account: &Account| match *lock(&account.owner) {
            Some(owner) => self.connection.of_user(owner.charged(claimed)),
            None => self.connection.sharing_with(account.by_name),
        };
        Requester {
            client: self.account.as_deref().map_or(self.connection, within),
            is_brief: false,
        }
    }
}

impl Users {
    /// Registers a new connection.
    pub fn connect(&self, peer: &PeerName) -> Shares {
        let new = || Entry {
            account: Arc::new(Account {
                by_name: ClientId::unique(),
                owner: Mutex::default(),
            }),
            as_of: None,
        };
        let account = || {
            Arc::clone(
                &lock(&self.0)
                    .entry(peer.id().to_owned())
                    .or_insert_with(new)
                    .account,
            )
        };
        Shares {
            connection: ClientId::unique(),
            account: (peer.role == Role::User).then(account),
        }
    }

    /// The next names to look up, given the leader's count of account changes.
    pub fn outdated(&self, changes: u64) -> Vec<String> {
        let mut entries = lock(&self.0);
        entries.retain(|_, entry| {
            entry.as_of.is_none_or(|as_of| as_of == changes)
                || Arc::strong_count(&entry.account) > 1
        });
        let outdated = entries
            .iter()
            .filter(|(_, entry)| entry.as_of != Some(changes));
        outdated
            .map(|(name, _)| name.clone())
            .take(IDENTIFIED_MAX)
            .collect()
    }

    /// Stores the result of a lookup.
    pub fn learn(&self, name: &str, owner: Option<ShareOwner>, changes: u64) {
        if let Some(entry) = lock(&self.0).get_mut(name) {
            *lock(&entry.account.owner) = owner;
            entry.as_of = Some(changes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_gateway_can_use_the_shares_of_others() {
        let cluster = "0".repeat(32).parse().unwrap();
        let (users, name) = (Users::default(), PeerName::user(cluster, "anna").unwrap());
        let [first, second] = [(); 2].map(|()| users.connect(&name));
        let claiming = || first.requester(Some(Uid(7))).client;
        let sibling = second.requester(None).client;
        assert_eq!(claiming(), first.connection.sharing_with(sibling));
        for (changes, acts_for_others, charged) in [(1, false, 5), (2, true, 7), (3, false, 5)] {
            assert_eq!(users.outdated(changes), ["anna"]);
            users.learn(
                "anna",
                Some(ShareOwner {
                    uid: Uid(5),
                    acts_for_others,
                }),
                changes,
            );
            assert!(users.outdated(changes).is_empty());
            assert_eq!(claiming(), first.connection.of_user(Uid(charged)));
        }
        drop((first, second));
        assert!(users.outdated(4).is_empty() && lock(&users.0).is_empty());
    }
}
