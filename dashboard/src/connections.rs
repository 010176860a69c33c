//! Connects to the cluster on behalf of users, each with a short-lived certificate of that user.

use quarry_client::{Client, ClientFile, MetaAddress, Options};
use quarry_common::Result;
use quarry_common::identity::{Authority, Credential, PeerName};
use quarry_common::ids::ServerId;
use quarry_common::sync::lock;
use quarry_common::time::Nanos;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::OnceCell;

/// How long a request to the leader is retried. It outlasts an election, and ends before the HTTP request does.
const DEADLINE: Duration = Duration::from_secs(4);

/// How long a connection's certificate is valid.
const CERTIFICATE_VALID: Duration = Duration::from_secs(24 * 3600);

/// A connection is replaced at this age, long before its certificate expires.
const AGE_MAX: Duration = Duration::from_secs(12 * 3600);

/// A connection that was not used for this long is closed.
const IDLE_MAX: Duration = Duration::from_secs(300);

/// The limit on connections, each of which has a socket and a copy of the cluster map. A further one evicts the least
/// recently used.
const CONNECTIONS_MAX: usize = 16;

/// The user for whom the dashboard acts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal {
    pub name: String,
    /// When the certificate with which the user logged in was issued. Revocations go by this time.
    pub issued: Nanos,
    /// Whether the user was an admin at the login. It is only displayed, and grants nothing.
    pub was_admin: bool,
}

impl Principal {
    pub fn of(credential: &Credential, was_admin: bool) -> Principal {
        Principal {
            name: credential.name.id().to_owned(),
            issued: credential.issued,
            was_admin,
        }
    }

    /// Polls the status. No account can have this name, so the leader refuses it every access to files.
    pub fn observer() -> Principal {
        Principal {
            name: ".dashboard".to_owned(),
            issued: Nanos::now(),
            was_admin: false,
        }
    }
}

struct Entry {
    user: Principal,
    /// Concurrent requests of a user wait for one attempt to connect.
    client: Arc<OnceCell<Client>>,
    created: Instant,
    used: Instant,
}

/// The open connections.
pub struct Connections {
    authority: Arc<Authority>,
    metaservers: Mutex<Vec<(ServerId, String)>>,
    /// The most recently used is last.
    open: Mutex<Vec<Entry>>,
}

impl Connections {
    pub fn new(authority: Arc<Authority>, metaservers: Vec<(ServerId, String)>) -> Connections {
        Connections {
            authority,
            metaservers: Mutex::new(metaservers),
            open: Mutex::default(),
        }
    }

    /// Uses these metaservers for new connections.
    pub fn learn(&self, metaservers: &[(ServerId, String)]) {
        if !metaservers.is_empty() {
            *lock(&self.metaservers) = metaservers.to_vec();
        }
    }

    /// A client file with a new certificate. It stays in memory.
    pub fn client_file(&self, user: &Principal) -> Result<ClientFile> {
        let cluster = self.authority.cluster();
        let now = SystemTime::now();
        let name = PeerName::user(cluster, &user.name)?;
        let identity = self
            .authority
            .delegate(&name, user.issued, CERTIFICATE_VALID, now)?;
        let metaservers = lock(&self.metaservers).clone().into_iter();
        Ok(ClientFile {
            cluster,
            metaservers: metaservers
                .map(|(id, address)| MetaAddress { id, address })
                .collect(),
            identity: identity.to_pem().to_owned(),
            user: user.name.clone(),
        })
    }

    /// The user's connection, which is opened if there is none.
    pub async fn get(&self, user: &Principal) -> Result<Client> {
        let cell = self.cell(user, Instant::now());
        if let Some(client) = cell.get() {
            return Ok(client.clone());
        }
        let options = Options {
            meta_deadline: DEADLINE,
            access_times: false,
            ..Options::default()
        };
        let file = self.client_file(user)?;
        let connect = move || Box::pin(Client::connect_with(file, options));
        cell.get_or_try_init(connect).await.cloned()
    }

    /// Closes the user's connection, so that the next request starts afresh.
    pub fn close(&self, user: &Principal) {
        lock(&self.open).retain(|entry| entry.user != *user);
    }

    /// Closes the connections that are idle or old.
    pub fn expire(&self, now: Instant) {
        lock(&self.open)
            .retain(|entry| now < entry.used + IDLE_MAX && now < entry.created + AGE_MAX);
    }

    fn cell(&self, user: &Principal, now: Instant) -> Arc<OnceCell<Client>> {
        let mut open = lock(&self.open);
        let mut entry = match open.iter().position(|entry| entry.user == *user) {
            Some(at) => open.remove(at),
            None => Entry {
                user: user.clone(),
                client: Arc::default(),
                created: now,
                used: now,
            },
        };
        if open.len() >= CONNECTIONS_MAX {
            open.remove(0);
        }
        entry.used = now;
        let cell = Arc::clone(&entry.client);
        open.push(entry);
        cell
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::ClusterId;

    #[test]
    fn connections_are_per_certificate_and_bounded_in_number_and_age() {
        let authority = Authority::create(ClusterId([1; 16]), SystemTime::now()).unwrap();
        let (connections, now) = (
            Connections::new(Arc::new(authority), Vec::new()),
            Instant::now(),
        );
        let user = |issued| Principal {
            name: "anna".into(),
            issued: Nanos(issued),
            was_admin: false,
        };
        let (busy, idle) = (
            connections.cell(&user(0), now),
            connections.cell(&user(1), now),
        );
        for other in 2..100 {
            assert!(!Arc::ptr_eq(&connections.cell(&user(other), now), &busy));
            assert!(Arc::ptr_eq(&connections.cell(&user(0), now), &busy));
        }
        assert_eq!(lock(&connections.open).len(), CONNECTIONS_MAX);
        assert!(!Arc::ptr_eq(&connections.cell(&user(1), now), &idle));
        connections.cell(&user(0), now + AGE_MAX);
        connections.expire(now + IDLE_MAX);
        assert_eq!(lock(&connections.open).len(), 1);
        connections.expire(now + AGE_MAX);
        assert!(lock(&connections.open).is_empty());
    }
}
