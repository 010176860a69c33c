//! The calls that get, renew and cancel delegation tokens.

use super::session::{self, Proof};
use super::token::{DelegationToken, Identifier, NAME_LEN_MAX};
use crate::call::Call;
use crate::error::{Class, Result};
use crate::proto::{
    CancelDelegationTokenRequest, CancelDelegationTokenResponse, GetDelegationTokenRequest,
    GetDelegationTokenResponse, RenewDelegationTokenRequest, RenewDelegationTokenResponse, Token,
};

/// Gives the holder of a token another one that expires with it. A SIMPLE client gets none, as from HDFS with security
/// off: a token would work outside the allowed networks.
pub(crate) async fn get_delegation_token(
    call: &Call,
    request: GetDelegationTokenRequest,
) -> Result<GetDelegationTokenResponse> {
    let Proof::DelegationToken(held) = &call.proof else {
        return Ok(GetDelegationTokenResponse { token: None });
    };
    if request.renewer.len() > NAME_LEN_MAX {
        let text = format!("the name of a renewer is limited to {NAME_LEN_MAX} bytes");
        return Err(Class::IllegalArgument.error(text));
    }
    let identifier = Identifier::new(&call.user, &request.renewer, held.identifier.expires_at);
    let token = DelegationToken::sign(&call.gateway.client, identifier).await?;
    // The connection may not have noticed a revocation yet, and the new token would outlive it.
    session::verify(&call.gateway, &held.identifier, &held.password).await?;
    Ok(GetDelegationTokenResponse {
        token: Some(token.to_message("")),
    })
}

async fn verified(call: &Call, token: &Token) -> Result<Identifier> {
    let identifier = Identifier::decode(&token.identifier)
        .ok_or_else(|| Class::InvalidToken.error("not a delegation token of a Quarry cluster"))?;
    session::verify(&call.gateway, &identifier, &token.password).await?;
    Ok(identifier)
}

/// Reports the expiry of a valid token. A token needs no renewal, and none extends it.
pub(crate) async fn renew_delegation_token(
    call: &Call,
    request: RenewDelegationTokenRequest,
) -> Result<RenewDelegationTokenResponse> {
    let identifier = verified(call, &request.token).await?;
    Ok(RenewDelegationTokenResponse {
        new_expiry_time: identifier.expires_at.unsigned_abs(),
    })
}

/// Always fails, because success would claim that the token no longer works. YARN only logs the error.
pub(crate) async fn cancel_delegation_token(
    call: &Call,
    request: CancelDelegationTokenRequest,
) -> Result<CancelDelegationTokenResponse> {
    let identifier = verified(call, &request.token).await?;
    Err(Class::Io.error(format!(
        "Quarry cannot cancel a single token: it stays valid until {:.0}, unless an admin ends all tokens and client \
         files of its user with 'quarry user revoke {}'",
        identifier.expiry().timestamp(),
        identifier.owner
    )))
}
