//! Requests about join tokens, and their replies.

use serde::{Deserialize, Serialize};

/// A request about join tokens.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum JoinOp {}

/// The reply to a [`JoinOp`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum JoinReply {}
