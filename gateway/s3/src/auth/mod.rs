//! Finds out which access key has signed a request.
//!
//! [`screen()`] refuses what must not be verified. The s3s crate then verifies Signature V4 for [`Verifier`], and
//! [`version2`] the older signature.

mod keys;
mod screen;
pub(crate) mod version2;
mod version4;

pub(crate) use keys::Keys;
pub(crate) use screen::{Signing, check_metadata, screen};
pub(crate) use version4::{Secrets, Verifier, form_signature};

use crate::config::Config;
use s3s::{S3Result, s3_error};
use std::time::Duration;

/// How far a client's clock may differ from the gateway's, as in S3.
const SKEW_MAX: Duration = Duration::from_secs(900);

/// The access key of a request whose signature is valid. It is in the request's extensions.
#[derive(Clone)]
pub(crate) struct Signer(pub String);

/// Compares two signatures in constant time.
pub(crate) fn check_signature(sent: &str, computed: &str) -> S3Result<()> {
    aws_lc_rs::constant_time::verify_slices_are_equal(sent.as_bytes(), computed.as_bytes()).map_err(
        |_| {
            s3_error!(
                SignatureDoesNotMatch,
                "the signature does not match: check the secret key"
            )
        },
    )
}

/// Checks the end of a presigned URL or form, in seconds since 1970.
pub(crate) fn check_expiry(config: &Config, expires: i64) -> S3Result<()> {
    let life_max = config.presigned_life_max;
    match u64::try_from(expires.saturating_sub(jiff::Timestamp::now().as_second())) {
        _ if life_max.is_zero() => Err(s3_error!(
            AccessDenied,
            "this gateway accepts no presigned URLs or forms"
        )),
        Err(_) => Err(s3_error!(AccessDenied, "Request has expired")),
        Ok(left) if left > life_max.saturating_add(SKEW_MAX).as_secs() => Err(s3_error!(
            AccessDenied,
            "a presigned request must expire within {} seconds: presign it for a shorter time",
            life_max.as_secs()
        )),
        Ok(_) => Ok(()),
    }
}
