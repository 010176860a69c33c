//! The authenticated user of an IPC connection, who is checked again before every call.

use super::token::{self, DelegationToken, Identifier};
use super::{Grant, policy};
use crate::blocks::BlockToken;
use crate::error::{Class, RemoteError, Result};
use crate::gateway::Gateway;
use crate::proto::Token;
use crate::sasl::digest::{DigestResponse, Verified};
use crate::users::Directory;
use aws_lc_rs::constant_time;
use quarry_common::Code;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::gateway::{TokenChange, TokenId};
use quarry_common::wire::meta::roles::Claim;
use quarry_common::wire::meta::{Caller, GatewayOp, GatewayReply};
use std::net::IpAddr;
use std::sync::Arc;

/// How a client has shown who it is.
#[derive(Clone)]
pub(crate) enum Proof {
    /// SIMPLE authentication from this address.
    Name(IpAddr),
    /// A Kerberos ticket.
    Ticket,
    DelegationToken(Arc<DelegationToken>),
    /// The identifier of a block token.
    BlockToken(Arc<[u8]>),
    /// The URL to which WebHDFS has redirected a read or a write.
    DataUrl(Grant),
}

impl Proof {
    /// Returns the grant of a credential that derives from an earlier login.
    pub fn grant(&self, directory: &Directory) -> Result<Option<Grant>> {
        match self {
            Proof::Name(_) | Proof::Ticket => Ok(None),
            Proof::DelegationToken(token) => proxy_grant(directory, &token.identifier),
            Proof::BlockToken(identifier) => block_grant(identifier).map(Some),
            Proof::DataUrl(grant) => Ok(Some(*grant)),
        }
    }
}

/// A user on a connection.
pub(crate) struct Session {
    pub user: Arc<str>,
    pub caller: Caller,
    pub proof: Proof,
    /// The service that has logged in and impersonates `user`, and its address.
    proxy: Option<(Arc<str>, IpAddr)>,
    /// The accounts as they were before the credential was last verified.
    verified_with: Arc<Directory>,
}

/// One message for all causes, so that a stranger cannot probe for user names.
fn invalid_token() -> RemoteError {
    Class::InvalidToken.error(
        "the token is not from this cluster, or its user was revoked or removed: get a new one with 'quarry gateway \
         hdfs token'",
    )
}

fn check_expiry(identifier: &Identifier) -> Result<()> {
    if Nanos::now() < identifier.expiry() {
        Ok(())
    } else {
        Err(Class::InvalidToken.error(format!(
            "the token of '{}' expired at {:.0}: get a new one with 'quarry gateway hdfs token'",
            identifier.owner,
            identifier.expiry().timestamp()
        )))
    }
}

async fn current_password(gateway: &Gateway, identifier: &Identifier) -> Result<[u8; 32]> {
    check_expiry(identifier)?;
    let password = identifier.password(&gateway.client).await;
    password.map_err(|error| match error.code {
        Code::NotFound | Code::Invalid => invalid_token(),
        _ => error.into(),
    })
}

/// Checks that a delegation token is valid now.
pub(super) async fn verify(
    gateway: &Gateway,
    identifier: &Identifier,
    password: &[u8],
) -> Result<()> {
    let current = current_password(gateway, identifier).await?;
    constant_time::verify_slices_are_equal(&current, password).map_err(|_| invalid_token())
}

/// Returns the expiry of a renewable token after an optional change, or `None` if it was cancelled.
pub(super) async fn recorded_expiry(
    gateway: &Gateway,
    identifier: &Identifier,
    change: Option<TokenChange>,
) -> Result<Option<u64>> {
    let id = TokenId {
        ends_at: identifier.expires_at.unsigned_abs(),
        uid: gateway.users.uid_of(&identifier.owner).await?,
        serial: identifier.serial.cast_unsigned(),
    };
    match Box::pin(gateway.client.gateway_request(GatewayOp::Token(id, change))).await? {
        GatewayReply::Expiry(expiry) => Ok(expiry),
        _ => Err(quarry_common::Error::bug("the metaserver did not answer with an expiry").into()),
    }
}

/// Refuses a token that was cancelled or not renewed. As in HDFS, open connections are not checked again.
pub(super) async fn check_recorded(gateway: &Gateway, identifier: &Identifier) -> Result<()> {
    if !identifier.is_renewable {
        return Ok(());
    }
    let why = match recorded_expiry(gateway, identifier, None).await? {
        Some(expiry) if token::millis(Nanos::now()).unsigned_abs() < expiry => return Ok(()),
        Some(_) => "is expired, because it was not renewed",
        None => "was cancelled",
    };
    Err(Class::InvalidToken.error(format!("the token of '{}' {why}", identifier.owner)))
}

/// Returns the grant of a token that a proxy has obtained. Any other token depends only on its password.
fn proxy_grant(directory: &Directory, identifier: &Identifier) -> Result<Option<Grant>> {
    if identifier.real_user.is_empty() {
        return Ok(None);
    }
    let uid =
        |name| match directory.user(name) {
            Some(user) => Ok(user.uid),
            None => Err(Class::InvalidToken
                .error(format!("the token has ended: user '{name}' was removed"))),
        };
    Ok(Some(Grant {
        uid: uid(&identifier.owner)?,
        real_user: Some(uid(&identifier.real_user)?),
        issued_at: identifier.issued_at,
    }))
}

/// Refuses a token whose proxy has lost the right to it, according to the leader's current accounts.
pub(super) async fn check_proxy(gateway: &Gateway, identifier: &Identifier) -> Result<()> {
    if !identifier.real_user.is_empty() {
        Box::pin(gateway.users.reload()).await?;
    }
    let directory = gateway.users.directory();
    proxy_grant(&directory, identifier)?.map_or(Ok(()), |grant| grant.check(&directory))
}

fn block_grant(identifier: &[u8]) -> Result<Grant> {
    BlockToken::decode(identifier, Nanos::now())
        .map(|token| token.grant())
        .ok_or_else(|| Class::InvalidToken.error("the block token is malformed or has expired"))
}

/// Returns the name and rights of the user whom a verified credential stands for.
async fn resolve(gateway: &Gateway, proof: &Proof, claimed: &str) -> Result<(Arc<str>, Caller)> {
    let users = &gateway.users;
    let exists = |directory: &Directory| directory.user(claimed).map(drop);
    let grant = proof.grant(&users.directory())?;
    if let Some(grant) = grant {
        grant.verify(users).await?;
    }
    let user = match proof {
        Proof::Ticket => {
            users.find(exists).await?;
            return Ok((
                claimed.into(),
                policy::ticket_caller(&users.directory(), claimed)?,
            ));
        }
        Proof::Name(peer) => {
            let simple = policy::simple_for(&gateway.config, *peer)?;
            // A user who was just added must not be taken for a stranger.
            users.find(exists).await?;
            let caller = policy::simple_caller(&users.directory(), simple, claimed)?;
            return Ok((claimed.into(), caller));
        }
        Proof::DelegationToken(token) => {
            let look_up = |directory: &Directory| directory.user(token.user()).cloned();
            users.find(look_up).await?
        }
        Proof::BlockToken(_) | Proof::DataUrl(_) => {
            grant.and_then(|grant| users.directory().user_with_uid(grant.uid).cloned())
        }
    };
    let user = user.ok_or_else(invalid_token)?;
    let directory = users.directory();
    let mut caller = policy::token_caller(&directory, &gateway.own_user, &user)?;
    if let Some(real_user) = grant.and_then(|grant| grant.real_user) {
        caller.add_claim(Claim::RealUser(real_user));
    }
    Ok((user.name.into(), caller))
}

impl Session {
    /// Admits a client whose proof is verified. A token has its own user, and ignores `name`.
    pub async fn new(gateway: &Gateway, proof: Proof, name: &str) -> Result<Session> {
        let verified_with = gateway.users.directory();
        let (user, caller) = resolve(gateway, &proof, name).await?;
        let session = Session {
            user,
            caller,
            proof,
            proxy: None,
            verified_with,
        };
        session.check_role(gateway).map(|()| session)
    }

    /// Admits the holder of a delegation token or a block token.
    pub async fn by_token(
        gateway: &Gateway,
        response: &DigestResponse,
    ) -> Result<(Session, Verified)> {
        let bytes = response.identifier().ok_or_else(invalid_token)?;
        if bytes.first() == Some(&token::VERSION) {
            return Session::by_delegation(gateway, &bytes, |password| response.verify(password))
                .await;
        }
        block_grant(&bytes)?;
        let verified = gateway
            .signer
            .find(&bytes, |mac| response.verify(mac))
            .await
            .ok_or_else(invalid_token)?;
        Ok((
            Session::new(gateway, Proof::BlockToken(bytes.into()), "").await?,
            verified,
        ))
    }

    /// Admits a client that has sent a whole delegation token.
    pub async fn by_bearer(gateway: &Gateway, token: &Token) -> Result<Session> {
        let matches = |password: &[u8]| {
            constant_time::verify_slices_are_equal(password, &token.password).ok()
        };
        Ok(Session::by_delegation(gateway, &token.identifier, matches)
            .await?
            .0)
    }

    async fn by_delegation<T>(
        gateway: &Gateway,
        identifier: &[u8],
        verify: impl Fn(&[u8]) -> Option<T>,
    ) -> Result<(Session, T)> {
        let verified_with = gateway.users.directory();
        let identifier = Identifier::decode(identifier).ok_or_else(invalid_token)?;
        let password = current_password(gateway, &identifier).await?;
        let verified = verify(&password).ok_or_else(invalid_token)?;
        check_recorded(gateway, &identifier).await?;
        check_proxy(gateway, &identifier).await?;
        let proof = Proof::DelegationToken(Arc::new(DelegationToken {
            identifier,
            password,
        }));
        Ok((
            Session {
                verified_with,
                ..Session::new(gateway, proof, "").await?
            },
            verified,
        ))
    }

    /// Continues as the user whom the client names, which needs a proxy rule unless that is its own name.
    pub async fn act_as(mut self, gateway: &Gateway, name: &str, peer: IpAddr) -> Result<Session> {
        // A token alone says who the user is. Some clients also send the name of their OS user.
        if name.is_empty()
            || name == &*self.user
            || !matches!(self.proof, Proof::Name(_) | Proof::Ticket)
        {
            return Ok(self);
        }
        let name = gateway.short_name(name).await?;
        if name != *self.user {
            let proxied = |directory: &Directory| {
                policy::proxied_caller(directory, &self.user, &name, Some(peer))
            };
            // The rule may just have been added.
            gateway
                .users
                .find(|directory| proxied(directory).ok())
                .await?;
            self.caller = proxied(&gateway.users.directory())?;
            self.proxy = Some((std::mem::replace(&mut self.user, name.into()), peer));
        }
        self.check_role(gateway).map(|()| self)
    }

    /// Anybody can claim a name, so a superuser's is accepted only if the operator has allowed that.
    fn check_role(&self, gateway: &Gateway) -> Result<()> {
        if matches!(self.proof, Proof::Name(_))
            && self.caller.has_subtrees()
            && !gateway.config.simple_superusers
        {
            let text = format!(
                "SIMPLE authentication admits the superuser '{}' only at a gateway with --simple-superusers",
                self.user
            );
            return Err(Class::AccessControl.error(text));
        }
        Ok(())
    }

    /// Applies expiry, revocations and changes of the user's groups. It sends no request unless an account has changed.
    pub async fn check(&mut self, gateway: &Gateway) -> Result<()> {
        let directory = gateway.users.directory();
        let has_changed = !Arc::ptr_eq(&directory, &self.verified_with);
        match &self.proof {
            Proof::Name(_) | Proof::Ticket | Proof::DataUrl(_) => {}
            Proof::DelegationToken(token) if has_changed => {
                verify(gateway, &token.identifier, &token.password).await?;
            }
            Proof::DelegationToken(token) => check_expiry(&token.identifier)?,
            Proof::BlockToken(identifier) => {
                block_grant(identifier)?;
            }
        }
        if has_changed {
            self.caller = match &self.proxy {
                Some((service, peer)) => {
                    policy::proxied_caller(&directory, service, &self.user, Some(*peer))?
                }
                None => resolve(gateway, &self.proof, &self.user).await?.1,
            };
            self.check_role(gateway)?;
            self.verified_with = directory;
        }
        Ok(())
    }
}
