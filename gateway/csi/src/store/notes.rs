//! Keeps short texts in extended attributes of the directory around a volume.

use super::Store;
use crate::error::{Result, unless};
use quarry_common::Code;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::XattrMode;

impl Store {
    pub(super) async fn note(&self, home: InodeId, name: &str) -> Result<Option<String>> {
        let value = self.client.get_xattr_inode(home, name.as_bytes()).await;
        let value = unless(Code::NoAttribute, value)?;
        Ok(value.map(|value| String::from_utf8_lossy(&value).into_owned()))
    }

    pub(super) async fn number(&self, home: InodeId, name: &str) -> Result<Option<u64>> {
        // A malformed value counts as missing.
        Ok(self
            .note(home, name)
            .await?
            .and_then(|text| text.parse().ok()))
    }

    pub(super) async fn set_note(&self, home: InodeId, name: &str, text: &str) -> Result<()> {
        let (name, value) = (name.as_bytes(), text.as_bytes());
        Ok(self
            .client
            .set_xattr_inode(home, name, value, XattrMode::Set)
            .await?)
    }

    pub(super) async fn remove_note(&self, home: InodeId, name: &str) -> Result<()> {
        if self.note(home, name).await?.is_some() {
            let removed = self.client.remove_xattr_inode(home, name.as_bytes()).await;
            unless(Code::NoAttribute, removed)?;
        }
        Ok(())
    }
}
