//! Requests about users, groups and revocation, and their replies.

use serde::{Deserialize, Serialize};

/// A request about users, groups and revocation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum AccountOp {}

/// The reply to a [`AccountOp`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum AccountReply {}
