//! Several users of one connection that have the same inode open, as in a gateway.
//!
//! Each user has a [`SharedFile`] of its own, so every request carries that user's identity and tokens, and no commit
//! mixes the data of two users. These *siblings* still behave as one file: an operation first commits what the others
//! have buffered.

use super::SharedFile;
use quarry_common::error::Result;
use quarry_common::token::OpenFileToken;

impl SharedFile {
    /// Records that the metaserver has granted this access, with the token that preserves it.
    pub(crate) fn handle_granted(&self, access: u8, token: Option<OpenFileToken>) {
        self.context.tokens.add_all(token);
        self.state().granted |= access;
    }

    /// Checks that the user whom the client acts for has this access, unless an earlier check showed it.
    ///
    /// A commit is checked too, but a rejected commit fails the file for all of the user's handles.
    pub(super) async fn check_access(&self, want: u8) -> Result<()> {
        if !self.is_shared || self.context.act_as.is_none() || self.state().granted & want == want {
            return Ok(());
        }
        // Boxed, to keep the futures of reads and writes small.
        let opened = Box::pin(self.context.open_token(self.inode, want)).await;
        let (_, token) = opened.map_err(|error| self.named(error))?;
        self.handle_granted(want, token);
        Ok(())
    }

    /// Commits the buffered writes of siblings. Do not hold the write-back lock: a sibling may be waiting for it.
    pub(super) async fn sync_siblings(&self) {
        for sibling in self.table.siblings(self) {
            if let Err(error) = sibling.sync().await {
                // The sibling keeps the error for its own handles.
                tracing::debug!("{error}");
            }
        }
    }

    /// Discards the cached extents of this file and its siblings, after a change to the contents.
    pub(super) fn forget_extents(&self) {
        self.reader.forget();
        for sibling in self.table.siblings(self) {
            sibling.reader.forget();
        }
    }
}
