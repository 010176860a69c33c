//! Sets and reports quotas.

use crate::client::Client;
use crate::client::namespace::shown;
use crate::meta::unexpected;
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::quota::{QUOTAS_PER_REPLY_MAX, QuotaChange, QuotaStatus};
use quarry_common::wire::meta::{Op, Read, ReadReply, View};

impl Client {
    /// Changes the limits on the bytes and the files below the directory at `path`. Operations that would exceed them
    /// fail with `QuotaExceeded` or `FileQuotaExceeded`.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`; `NotPermitted` unless the caller is an administrator; `NotSupported` at feature
    /// level 1.
    pub async fn set_quota(&self, path: &[u8], change: QuotaChange) -> Result<()> {
        let dir = self.directory(path).await?;
        let set = self.mutate(Op::SetQuota { dir, change }).await;
        set.map(drop).map_err(|error| error.context(shown(path)))
    }

    /// Removes both limits of the directory at `path`, if it has any.
    ///
    /// # Errors
    /// Same as [`Client::set_quota`].
    pub async fn remove_quota(&self, path: &[u8]) -> Result<()> {
        self.set_quota(path, QuotaChange::REMOVE).await
    }

    /// Returns the quotas that apply to the directory at `path`: its own and those above it, the nearest first.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `AccessDenied`; `NotSupported` if the metaservers run release 0.1.0.
    pub async fn quotas(&self, path: &[u8]) -> Result<Vec<QuotaStatus>> {
        let dir = self.directory(path).await?;
        let quotas = self.quotas_inode(dir).await;
        quotas.map_err(|error| error.context(shown(path)))
    }

    /// Like [`Client::quotas`], for a directory's inode.
    ///
    /// # Errors
    /// Same as [`Client::quotas`]; `Stale` if the directory is gone.
    pub async fn quotas_inode(&self, dir: InodeId) -> Result<Vec<QuotaStatus>> {
        self.read_quotas(Read::Quotas { dir }).await
    }

    /// Like [`Client::quotas_inode`], for `df`, which also works with metaservers that have no quotas, and on a
    /// directory that is closed or gone.
    ///
    /// # Errors
    /// Those of any metaserver request.
    #[doc(hidden)]
    pub async fn visible_quotas(&self, dir: InodeId) -> Result<Vec<QuotaStatus>> {
        let is_none = |code| matches!(code, Code::NotSupported | Code::AccessDenied | Code::Stale);
        match self.quotas_inode(dir).await {
            Err(error) if is_none(error.code) => Ok(Vec::new()),
            quotas => quotas,
        }
    }

    /// Returns all quotas of the cluster, ordered by path.
    ///
    /// # Errors
    /// `NotPermitted` unless the caller is an administrator; `NotSupported` if the metaservers run release 0.1.0.
    pub async fn all_quotas(&self) -> Result<Vec<QuotaStatus>> {
        let mut all: Vec<QuotaStatus> = Vec::new();
        loop {
            let after = all.last().map_or(InodeId(0), |status| status.dir);
            let page = self.read_quotas(Read::AllQuotas { after }).await?;
            let is_last = page.len() < QUOTAS_PER_REPLY_MAX;
            all.extend(page);
            if is_last {
                all.sort_by(|one, other| one.path.cmp(&other.path));
                return Ok(all);
            }
        }
    }

    async fn read_quotas(&self, read: Read) -> Result<Vec<QuotaStatus>> {
        let ReadReply::Quotas(mut quotas) = self.read(read).await? else {
            return Err(unexpected("quotas"));
        };
        for status in quotas.iter_mut().filter(|status| status.spans_shards) {
            let view = View::Live;
            let dir = status.dir;
            match self.read(Read::Usage { view, dir }).await {
                Ok(ReadReply::Usage {
                    bytes,
                    files,
                    directories,
                    ..
                }) => (status.bytes, status.files) = (bytes, files.saturating_add(directories)),
                Ok(_) => return Err(unexpected("usage totals")),
                // The caller still learns the usage that its own shard counts.
                Err(error) if matches!(error.code, Code::AccessDenied | Code::Stale) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(quotas)
    }
}
