//! Identifies the peer of a request, and the user whose permissions apply.

use super::machines;
use super::protected::Protected;
use crate::serve::ShardService;
use crate::session::InvalidationStreamId;
use quarry_common::fair_queue::ClientId;
use quarry_common::identity::{PeerName, Revocations, Role};
use quarry_common::ids::{InodeId, ServerId, SessionId};
use quarry_common::limits::{OPEN_FILE_TOKEN_LIFETIME, OPEN_FILE_TOKENS_MAX};
use quarry_common::net::Connection;
use quarry_common::sync::{read_lock, write_lock};
use quarry_common::token::{CertificateHash, OpenFileToken};
use quarry_common::version::Feature;
use quarry_common::wire::meta::machines::{Grant, Machine, NOBODY, Squashed};
use quarry_common::wire::meta::roles::{Claim, Roles, SUBTREES_MAX};
use quarry_common::wire::meta::workers::ShareOwner;
use quarry_common::wire::meta::{Caller, MetaBody, User};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::accounts;
use quarry_metaserver_state::engine::callers;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, RwLock};

/// The other end of a connection, from its certificate.
#[derive(Debug)]
pub struct Peer {
    /// The name in the peer's certificate.
    pub name: PeerName,
    /// The hash of its certificate.
    pub certificate: CertificateHash,
    /// The connection.
    pub connection: Connection,
    /// The peer's id in the request queues, which each request assigns to a user.
    pub client: ClientId,
    /// The id of the connection's latest invalidation stream, or 0 if it has had none.
    watch: AtomicU64,
    /// The session that has used delegations on this connection, or [`SessionId::NONE`].
    holder: AtomicU64,
    /// The incarnation that a dataserver has agreed to follow on this connection.
    pub(in crate::serve) incarnation: std::sync::atomic::AtomicU16,
    /// The number of the receipt key that a dataserver last got on this connection.
    pub(in crate::serve) receipt_key: std::sync::atomic::AtomicU32,
    /// The requests that the leader has admitted on this connection.
    requests: AtomicU64,
    /// The account as it was last read.
    account: RwLock<Option<Arc<Account>>>,
}

/// A user's rights, which hold until the accounts change.
#[derive(Debug)]
struct Account {
    /// The value of [`accounts::changes`] before the rest was read.
    changes: u64,
    user: User,
    /// Set for a gateway and a machine.
    protected: Option<Arc<Protected>>,
    /// The roles of the users as whom it may act.
    roles: Roles,
    /// Set for a client machine, whose `user` is `nobody`.
    machine: Option<Machine>,
}

impl Account {
    fn rights(&self) -> (&User, &[InodeId], Option<&Grant>) {
        let grant = self.machine.as_ref().map(|machine| &machine.grant);
        (&self.user, self.roles.subtrees(self.user.uid), grant)
    }

    /// The ids that this machine uses as `nobody`. Its mounts cache them.
    fn squashed(&self) -> Option<&Squashed> {
        let protected = self.machine.as_ref().and(self.protected.as_ref());
        protected.map(|protected| &protected.squashed)
    }

    fn check_may_act_as(&self, other: &Caller) -> Result<()> {
        let name = &self.user.name;
        let text = match &self.protected {
            _ if self.user.admin => return Ok(()),
            Some(protected) => match protected.objection(other) {
                Some(what) => format!(
                    "gateway '{name}' may not act as {what}: map the request to an ordinary user"
                ),
                None => return Ok(()),
            },
            None => format!(
                "'{name}' may not act as uid {}: only members of quarry-admin or quarry-gateway may do that",
                other.uid
            ),
        };
        Err(Error::new(Code::NotPermitted, text))
    }
}

fn refuse(peer: &Peer, what: &str) -> Error {
    Error::new(Code::WrongRole, format!("{} may not {what}", peer.name))
}

impl Peer {
    /// Identifies the peer of a connection.
    pub fn new(connection: Connection) -> Peer {
        Peer {
            name: connection.peer().clone(),
            certificate: connection.peer_hash(),
            connection,
            client: ClientId::unique(),
            watch: AtomicU64::new(0),
            holder: AtomicU64::new(SessionId::NONE.0),
            receipt_key: 0.into(),
            incarnation: 0.into(),
            requests: AtomicU64::new(0),
            account: RwLock::default(),
        }
    }

    pub(super) fn count_request(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    pub(in crate::serve) fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// The connection's latest invalidation stream, which may have ended.
    pub fn watch(&self) -> Option<InvalidationStreamId> {
        match self.watch.load(Ordering::Acquire) {
            0 => None,
            watch => Some(InvalidationStreamId(watch)),
        }
    }

    /// Records the connection's new invalidation stream.
    pub fn set_watch(&self, watch: InvalidationStreamId) {
        self.watch.store(watch.0, Ordering::Release);
    }

    /// The session whose delegations this connection's reads do not recall.
    pub(in crate::serve) fn holder(&self) -> Option<SessionId> {
        let session = SessionId(self.holder.load(Ordering::Acquire));
        (session != SessionId::NONE).then_some(session)
    }

    pub(super) fn set_holder(&self, session: SessionId) {
        self.holder.store(session.0, Ordering::Release);
    }

    /// The peer's server id. Fails with `WrongRole` unless it is a dataserver.
    pub fn dataserver(&self) -> Result<ServerId> {
        if self.name.role != Role::Dataserver {
            return Err(refuse(self, "act as a dataserver"));
        }
        self.name.server_id()
    }

    /// The peer's user name. Fails with `WrongRole` unless it is a user.
    pub fn user(&self) -> Result<&str> {
        if self.name.role != Role::User {
            return Err(refuse(
                self,
                "use the file system: a user certificate is required",
            ));
        }
        Ok(self.name.id())
    }
}

impl ShardService {
    /// Refuses a revoked certificate. Its connection is closed too, but up to a moment later.
    pub(in crate::serve) fn check_not_revoked(&self, peer: &Peer) -> Result<()> {
        let role = peer.name.role;
        let id = peer.name.id();
        let mut revocations = Revocations::default();
        if let Some(until) = accounts::revoked_until(&*self.kv, role, id)? {
            revocations.insert(role, id, until);
        }
        revocations.check(peer.connection.peer_credential())
    }

    /// The current account of a peer. This costs one point read unless the accounts have changed.
    fn account_of(&self, peer: &Peer) -> Result<Arc<Account>> {
        let changes = accounts::changes(&*self.kv)?;
        let cached = read_lock(&peer.account);
        if let Some(account) = cached.as_ref().filter(|known| known.changes == changes) {
            return Ok(Arc::clone(account));
        }
        drop(cached);
        let name = peer.user()?;
        let view = self.kv.view();
        let machine = accounts::machine(&*view, name)?;
        let user = match &machine {
            None => callers::user(&*view, name)?,
            Some(_) => Some(User {
                name: name.to_owned(),
                uid: NOBODY.0,
                gids: vec![NOBODY.1],
                admin: false,
            }),
        };
        // Checked after the read, so that a user who was just removed gets the revocation error.
        self.check_not_revoked(peer)?;
        let user = user.ok_or_else(|| {
            let text = format!("user '{name}' is not known to this cluster: an admin can add it with 'quarry user add {name}'");
            Error::new(Code::AccessDenied, text)
        })?;
        let protected = if machine.is_some() || accounts::is_gateway(&*view, name)? {
            Some(Arc::clone(&self.registry()?.protected))
        } else {
            None
        };
        let mut superusers = accounts::roles(&*view)?.superusers;
        superusers.retain(|uid, _| *uid == user.uid || user.admin || protected.is_some());
        let account = Arc::new(Account {
            roles: Roles {
                superusers,
                ..Roles::default()
            },
            changes,
            user,
            protected,
            machine,
        });
        *write_lock(&peer.account) = Some(Arc::clone(&account));
        Ok(account)
    }

    /// The share of the queues that a request uses before its caller is checked. The account may be outdated.
    pub(super) fn share(&self, peer: &Peer, act_as: Option<&Caller>) -> ClientId {
        let cached = read_lock(&peer.account).clone();
        // The check of the caller reports an error.
        let Ok(account) = cached.map_or_else(|| self.account_of(peer), Ok) else {
            return peer.client;
        };
        let owner = ShareOwner {
            uid: account.user.uid,
            acts_for_others: account.user.admin || account.protected.is_some(),
        };
        peer.client
            .of_user(owner.charged(act_as.map(|caller| caller.uid)))
    }

    /// Completes when a peer's groups, admin rights or squashed ids differ from those it has at the first poll, or with the error
    /// that its requests would get.
    pub(super) async fn rights_changed(&self, peer: &Peer) -> Result<()> {
        let mut changed = self.admitted.subscribe();
        let first = self.account_of(peer)?;
        while changed.changed().await.is_ok() {
            let now = self.account_of(peer)?;
            if now.rights() != first.rights() || now.squashed() != first.squashed() {
                break;
            }
        }
        Ok(())
    }

    /// The credentials against which a peer's request is checked.
    pub(in crate::serve) fn caller(
        &self,
        peer: &Peer,
        act_as: Option<Caller>,
        opened: &[OpenFileToken],
    ) -> Result<Caller> {
        let account = self.account_of(peer)?;
        let opened = self.opened(peer, opened);
        let (user, subtrees, grant) = account.rights();
        if let (Some(grant), Some(protected)) = (grant, &account.protected) {
            return Ok(machines::caller(grant, &protected.squashed, act_as, opened));
        }
        // A subtree superuser never gets the other user's rights, which would reach outside its subtrees.
        let creates_as = act_as
            .as_ref()
            .and_then(Caller::creates_as)
            .filter(|_| !subtrees.is_empty());
        if let Some(other) = act_as.filter(|_| creates_as.is_none()) {
            account.check_may_act_as(&other)?;
            let is_granted = |claim: &Claim| match claim {
                Claim::SuperuserOf(dir) => account.roles.subtrees(other.uid).contains(dir),
                Claim::RealUser(_) | Claim::HdfsRules => true,
                Claim::Mirror(_) => user.admin,
                Claim::CreatesAs(..)
                | Claim::Within(_)
                | Claim::Through(_)
                | Claim::AnyUser
                | Claim::SparesUser(_)
                | Claim::SparesGroup(_) => false,
            };
            let claims: Vec<_> = other
                .claims()
                .filter(is_granted)
                .take(SUBTREES_MAX + 2)
                .collect();
            let mut caller = Caller { opened, ..other };
            // Replicas of earlier releases would ignore the claims, and diverge.
            if !claims.is_empty() && self.offers(Feature::Roles)? {
                claims.into_iter().for_each(|claim| caller.add_claim(claim));
            }
            return Ok(caller);
        }
        let mut caller = Caller {
            uid: user.uid,
            gids: user.gids.clone(),
            superuser: user.admin,
            opened,
        };
        for dir in subtrees {
            caller.add_claim(Claim::SuperuserOf(*dir));
        }
        if let Some((uid, gid)) = creates_as {
            caller.add_claim(Claim::CreatesAs(uid, gid));
        }
        Ok(caller)
    }

    /// The inodes and access rights that a peer's open-file tokens prove. An invalid token is ignored, so the normal
    /// permission check applies to its file.
    fn opened(&self, peer: &Peer, openings: &[OpenFileToken]) -> Vec<(InodeId, u8)> {
        let now = self.clock.steady().seconds();
        let good = openings.iter().take(OPEN_FILE_TOKENS_MAX).filter(|opening| {
            let is_good = opening.is_good(&self.handlers.opening_key, &peer.certificate, now);
            if !is_good {
                tracing::debug!(inode = %opening.inode, peer = %peer.name, "invalid open-file token");
            }
            is_good
        });
        good.map(|opening| (opening.inode, opening.may)).collect()
    }

    /// Signs an open-file token, which binds it to the peer's certificate.
    pub(super) fn sign(&self, peer: &Peer, opening: OpenFileToken) -> OpenFileToken {
        let expires_at = self.clock.now().seconds() + OPEN_FILE_TOKEN_LIFETIME.as_secs();
        opening.signed(&self.handlers.opening_key, &peer.certificate, expires_at)
    }

    /// Refuses the requests that a client machine may not send.
    pub(super) fn check_machine(&self, peer: &Peer, body: &MetaBody) -> Result<()> {
        // A name passes from a user to a machine only through a revocation.
        let is_user = |known: &Arc<Account>| known.machine.is_none();
        if peer.name.role != Role::User || read_lock(&peer.account).as_ref().is_some_and(is_user) {
            return Ok(());
        }
        match self.account_of(peer) {
            Ok(account) => (account.machine.as_ref()).map_or(Ok(()), |machine| {
                machines::check_request(&*self.kv, machine, body)
            }),
            // The dashboard polls the status without an account.
            Err(error) if error.code == Code::AccessDenied => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Refuses a user who is neither a gateway nor an admin.
    pub(in crate::serve) fn check_gateway(&self, peer: &Peer) -> Result<()> {
        let account = self.account_of(peer)?;
        if account.user.admin || account.protected.is_some() && account.machine.is_none() {
            return Ok(());
        }
        let text = format!(
            "'{}' is not a gateway: use the client file from 'quarry user add NAME --gateway'",
            account.user.name
        );
        Err(Error::new(Code::NotPermitted, text))
    }

    /// Refuses a user who is not a member of `quarry-admin`.
    pub(in crate::serve) fn check_admin(&self, peer: &Peer) -> Result<()> {
        let user = &self.account_of(peer)?.user;
        if user.admin {
            return Ok(());
        }
        let text = format!(
            "'{}' is not a member of quarry-admin: use an admin's client file (--cluster FILE)",
            user.name
        );
        Err(Error::new(Code::NotPermitted, text))
    }
}
