//! Requests about the renewal and expiry of certificates, and their replies.

use serde::{Deserialize, Serialize};

/// A request about the renewal and expiry of certificates.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum CertificateOp {}

/// The reply to a [`CertificateOp`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum CertificateReply {}
