//! The calls that get, renew and cancel delegation tokens.

use super::Grant;
use super::session::{self, Proof};
use super::token::{DelegationToken, Identifier, NAME_LEN_MAX, TOKEN_LIFETIME, millis};
use crate::call::Call;
use crate::error::{Class, Result};
use crate::proto::*;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::gateway::TokenChange;

/// The expiry of a token that is issued or renewed now.
fn next_expiry(call: &Call) -> u64 {
    let interval = call.gateway.config.token_renew_interval.min(TOKEN_LIFETIME);
    millis(Nanos::now()).unsigned_abs() + interval.as_millis() as u64
}

/// Gives a Kerberos client a renewable token, and the holder of a token file another token that expires with it. A
/// SIMPLE client gets none, as from HDFS with security off: a token would work outside the allowed networks.
pub(crate) async fn get_delegation_token(
    call: &Call,
    request: GetDelegationTokenRequest,
) -> Result<GetDelegationTokenResponse> {
    let gateway = &call.gateway;
    if request.renewer.len() > NAME_LEN_MAX {
        let text = format!("the name of a renewer is limited to {NAME_LEN_MAX} bytes");
        return Err(Class::IllegalArgument.error(text));
    }
    let token = match &call.proof {
        Proof::Name(_) | Proof::BlockToken(_) | Proof::DataUrl(_) => None,
        Proof::DelegationToken(held) if held.identifier.is_renewable => {
            return Err(
                Class::Io.error("a delegation token can be issued only after a Kerberos login")
            );
        }
        Proof::DelegationToken(held) => {
            let identifier =
                Identifier::new(&call.user, &request.renewer, held.identifier.expires_at);
            let token = DelegationToken::sign(&gateway.client, identifier).await?;
            // The connection may not have noticed a revocation yet, and the new token would outlive it.
            session::verify(gateway, &held.identifier, &held.password).await?;
            Some(token)
        }
        Proof::Ticket => {
            let ends_at = millis(Nanos::now()) + TOKEN_LIFETIME.as_millis() as i64;
            let grant = Grant::issue(call).await?;
            let identifier = Identifier {
                issued_at: grant.issued_at,
                real_user: grant
                    .real_user
                    .map(|uid| call.user_name(uid))
                    .unwrap_or_default(),
                is_renewable: true,
                ..Identifier::new(
                    &call.user,
                    &gateway.short_name(&request.renewer).await?,
                    ends_at,
                )
            };
            let issue = TokenChange::Issue {
                until: next_expiry(call),
            };
            session::recorded_expiry(gateway, &identifier, Some(issue)).await?;
            Some(DelegationToken::sign(&gateway.client, identifier).await?)
        }
    };
    Ok(GetDelegationTokenResponse {
        token: token.map(|token| token.to_message("")),
    })
}

async fn verified(call: &Call, token: &Token) -> Result<Identifier> {
    let identifier = Identifier::decode(&token.identifier)
        .ok_or_else(|| Class::InvalidToken.error("not a delegation token of a Quarry cluster"))?;
    session::verify(&call.gateway, &identifier, &token.password).await?;
    session::check_recorded(&call.gateway, &identifier).await?;
    Ok(identifier)
}

/// Extends a renewable token for its renewer. For any other token, it only reports the expiry.
pub(crate) async fn renew_delegation_token(
    call: &Call,
    request: RenewDelegationTokenRequest,
) -> Result<RenewDelegationTokenResponse> {
    let identifier = verified(call, &request.token).await?;
    let mut new_expiry_time = identifier.expires_at.unsigned_abs();
    if identifier.is_renewable {
        if *call.user != identifier.renewer || !matches!(call.proof, Proof::Ticket) {
            let text = format!(
                "only the renewer {:?} may renew this token, after a Kerberos login",
                identifier.renewer
            );
            return Err(Class::AccessControl.error(text));
        }
        session::check_proxy(&call.gateway, &identifier).await?;
        let renew = TokenChange::Renew {
            until: next_expiry(call),
        };
        let expiry = session::recorded_expiry(&call.gateway, &identifier, Some(renew)).await?;
        new_expiry_time =
            expiry.ok_or_else(|| Class::InvalidToken.error("the token was cancelled"))?;
    }
    Ok(RenewDelegationTokenResponse { new_expiry_time })
}

/// Cancels a renewable token. Any other has no record, and success would claim that it no longer works.
pub(crate) async fn cancel_delegation_token(
    call: &Call,
    request: CancelDelegationTokenRequest,
) -> Result<CancelDelegationTokenResponse> {
    let identifier = verified(call, &request.token).await?;
    if !identifier.is_renewable {
        return Err(Class::Io.error(format!(
            "a token from a token file cannot be cancelled: it stays valid until {:.0}, unless an admin ends all tokens \
             and client files of its user with 'quarry user revoke {}'",
            identifier.expiry().timestamp(),
            identifier.owner
        )));
    }
    if *call.user != identifier.owner && *call.user != identifier.renewer {
        return Err(Class::AccessControl.error("only its owner or its renewer may cancel a token"));
    }
    session::recorded_expiry(&call.gateway, &identifier, Some(TokenChange::Cancel)).await?;
    Ok(CancelDelegationTokenResponse {})
}
