//! The authenticated user of an IPC connection, who is checked again before every call.

use super::digest::DigestResponse;
use super::policy;
use super::token::{self, DelegationToken, Identifier};
use crate::blocks;
use crate::error::{Class, RemoteError, Result};
use crate::gateway::Gateway;
use crate::users::Directory;
use aws_lc_rs::constant_time;
use quarry_common::Code;
use quarry_common::ids::Uid;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::Caller;
use std::net::IpAddr;
use std::sync::Arc;

/// How a client has shown who it is.
#[derive(Clone)]
pub(crate) enum Proof {
    /// SIMPLE authentication from this address.
    Name(IpAddr),
    DelegationToken(Arc<DelegationToken>),
    /// The identifier of a block token.
    BlockToken(Arc<[u8]>),
}

/// A user on a connection.
pub(crate) struct Session {
    pub user: Arc<str>,
    pub caller: Caller,
    pub proof: Proof,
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
    match Nanos::now() < identifier.expiry() {
        true => Ok(()),
        false => Err(Class::InvalidToken.error(format!(
            "the token of '{}' expired at {:.0}: get a new one with 'quarry gateway hdfs token'",
            identifier.owner,
            identifier.expiry().timestamp()
        ))),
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

fn block_token_user(identifier: &[u8]) -> Result<Uid> {
    blocks::token_user(identifier)
        .ok_or_else(|| Class::InvalidToken.error("the block token is malformed or has expired"))
}

/// Returns the name and rights of the user whom a verified credential stands for.
async fn resolve(gateway: &Gateway, proof: &Proof, claimed: &str) -> Result<(Arc<str>, Caller)> {
    let users = &gateway.users;
    let user = match proof {
        Proof::Name(peer) => {
            let simple = policy::simple_for(&gateway.config, *peer)?;
            // A user who was just added must not be taken for a stranger.
            let exists = |directory: &Directory| directory.user(claimed).map(drop);
            users.find(exists).await?;
            let caller = policy::simple_caller(&users.directory(), simple, claimed)?;
            return Ok((claimed.into(), caller));
        }
        Proof::DelegationToken(token) => {
            let look_up = |directory: &Directory| directory.user(token.user()).cloned();
            users.find(look_up).await?
        }
        Proof::BlockToken(identifier) => {
            let uid = block_token_user(identifier)?;
            let look_up = |directory: &Directory| directory.user_with_uid(uid).cloned();
            users.find(look_up).await?
        }
    };
    let user = user.ok_or_else(invalid_token)?;
    let caller = policy::token_caller(&users.directory(), &gateway.own_user, &user)?;
    Ok((user.name.into(), caller))
}

impl Session {
    /// Admits a client that only claims a name.
    pub async fn by_name(gateway: &Gateway, peer: IpAddr, name: &str) -> Result<Session> {
        let (verified_with, proof) = (gateway.users.directory(), Proof::Name(peer));
        let (user, caller) = resolve(gateway, &proof, name).await?;
        Ok(Session {
            user,
            caller,
            proof,
            verified_with,
        })
    }

    /// Admits the holder of a delegation token or a block token. Also returns the server's last SASL message.
    pub async fn by_token(
        gateway: &Gateway,
        response: &DigestResponse,
    ) -> Result<(Session, String)> {
        let verified_with = gateway.users.directory();
        let bytes = response.identifier().ok_or_else(invalid_token)?;
        let (reply, proof) = if bytes.first() == Some(&token::VERSION) {
            let identifier = Identifier::decode(&bytes).ok_or_else(invalid_token)?;
            let password = current_password(gateway, &identifier).await?;
            let token = Arc::new(DelegationToken {
                identifier,
                password,
            });
            (response.verify(&password), Proof::DelegationToken(token))
        } else {
            block_token_user(&bytes)?;
            let reply = gateway.signer.find(&bytes, |mac| response.verify(mac));
            let reply = reply.await;
            (reply, Proof::BlockToken(bytes.into()))
        };
        let reply = reply.ok_or_else(invalid_token)?;
        let (user, caller) = resolve(gateway, &proof, "").await?;
        let session = Session {
            user,
            caller,
            proof,
            verified_with,
        };
        Ok((session, reply))
    }

    /// Applies expiry, revocations and changes of the user's groups. It sends no request unless an account has changed.
    pub async fn check(&mut self, gateway: &Gateway) -> Result<()> {
        let directory = gateway.users.directory();
        let has_changed = !Arc::ptr_eq(&directory, &self.verified_with);
        match &self.proof {
            Proof::Name(_) => {}
            Proof::DelegationToken(token) if has_changed => {
                verify(gateway, &token.identifier, &token.password).await?;
            }
            Proof::DelegationToken(token) => check_expiry(&token.identifier)?,
            Proof::BlockToken(identifier) => {
                block_token_user(identifier)?;
            }
        }
        if has_changed {
            let (_, caller) = resolve(gateway, &self.proof, &self.user).await?;
            self.caller = caller;
            self.verified_with = directory;
        }
        Ok(())
    }
}
