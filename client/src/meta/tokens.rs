//! Open-file tokens, issued by the metaserver. They let an open file be read and written even if its mode changes
//! later.

use quarry_common::token::OpenFileToken;
use quarry_common::wire::meta::Caller;
use std::sync::{Arc, Mutex, MutexGuard};

/// The tokens of one open file, shared by all of its handles.
#[derive(Clone, Debug, Default)]
pub(crate) struct OpenFileTokens(Arc<Mutex<Vec<OpenFileToken>>>);

impl OpenFileTokens {
    fn lock(&self) -> MutexGuard<'_, Vec<OpenFileToken>> {
        self.0.lock().expect("no holder of this lock panics")
    }

    /// Returns all tokens.
    pub fn all(&self) -> Vec<OpenFileToken> {
        self.lock().clone()
    }

    /// Adds a token, replacing tokens for the same inode that grant no additional access.
    pub fn add(&self, new: OpenFileToken) {
        let mut all = self.lock();
        all.retain(|old| old.inode != new.inode || old.may | new.may != new.may);
        all.push(new);
    }

    /// Adds a token if there is one.
    pub fn add_all(&self, new: Option<OpenFileToken>) {
        new.into_iter().for_each(|new| self.add(new));
    }

    /// Returns a copy of both sets, for requests that read one file and write another.
    pub fn with(&self, others: &OpenFileTokens) -> OpenFileTokens {
        let both = [self.all(), others.all()].concat();
        OpenFileTokens(Arc::new(Mutex::new(both)))
    }
}

/// The credentials that a request carries in addition to the connection's certificate.
#[derive(Clone, Copy, Debug, Default)]
pub struct Credentials<'a> {
    /// The user that an administrator acts as.
    pub act_as: Option<&'a Caller>,
    /// Tokens for the open files that the request concerns.
    pub opened: &'a [OpenFileToken],
    /// The only incarnation of the cluster that may serve the request.
    pub incarnation: Option<u16>,
}

impl<'a> From<Option<&'a Caller>> for Credentials<'a> {
    fn from(act_as: Option<&'a Caller>) -> Credentials<'a> {
        Credentials {
            act_as,
            ..Credentials::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::InodeId;

    fn opening(may: u8, expires_at: u64) -> OpenFileToken {
        OpenFileToken {
            expires_at,
            ..OpenFileToken::unsigned(InodeId(7), may)
        }
    }

    #[test]
    fn a_new_token_replaces_those_that_grant_no_more() {
        let tokens = OpenFileTokens::default();
        let life = 86_400;
        tokens.add(opening(4, life));
        tokens.add(opening(2, life + 100));
        assert_eq!(tokens.all().len(), 2);
        tokens.add(opening(4, 2 * life));
        assert_eq!(tokens.all(), [opening(2, life + 100), opening(4, 2 * life)]);
        tokens.add(opening(6, 3 * life));
        assert_eq!(tokens.all(), [opening(6, 3 * life)]);
        tokens.add(opening(4, 4 * life));
        assert_eq!(tokens.with(&tokens).all().len(), 4);
    }
}
