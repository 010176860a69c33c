//! Compares both ends of a mirror at their newest common snapshot, while its rounds continue.

use super::compare::{Depth, Finding, Mismatch, compare};
use super::record::{self, superuser};
use super::replay::{Base, side};
use super::snapshots::{complete_snapshots, named};
use super::{holds, refuse};
use crate::client::Client;
use crate::client::namespace::shown;
use crate::sync::CheckMismatch;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{Gid, Uid};
use quarry_common::task::BoxFuture;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::mirror::Mirror;
use std::time::Duration;

/// How long the snapshots stay held after a verification was killed, and how often it renews its hold.
const LEASE: Duration = Duration::from_secs(900);
const RENEW_EVERY: Duration = Duration::from_secs(300);

/// How often the common snapshot is looked for. A round that ends in that moment deletes it.
const ATTEMPTS: usize = 8;

/// The result of [`verify`]. Both ends are equal and readable if there are no findings.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Verification {
    /// The name of the snapshot that was compared.
    pub snapshot: Vec<u8>,
    /// The number of names that were compared.
    pub entries: u64,
    /// Sorted by path.
    pub findings: Vec<Finding>,
}

/// Compares the mirror at `path` in `target` with its source, and has the next round repair it. With `deep`, it reads
/// all data.
///
/// # Errors
/// `Configuration` unless `path` mirrors a directory of `source` and shares a snapshot with it; those of both clusters.
#[inline(never)]
pub fn verify<'a>(
    source: &'a Client,
    target: &'a Client,
    path: &'a [u8],
    deep: bool,
) -> BoxFuture<'a, Result<Verification>> {
    Box::pin(async move {
        let target = as_admin(target, "target").await?;
        let mirror = find(source, &target, path).await?;
        let source = as_admin(source, "source").await?;
        let verifier = Verifier {
            source,
            target,
            mirror,
        };
        let (base, mut lease) = verifier.hold_common().await?;
        let done = tokio::select! {
            done = verifier.compare(&base, deep) => done,
            error = verifier.renew(&base, &mut lease) => Err(error),
        };
        if let Err(error) = verifier.release(&base, &lease).await {
            tracing::debug!(%error, "the hold of a verification stays until it expires");
        }
        done
    })
}

/// A client whose listings omit nothing.
async fn as_admin(client: &Client, end: &str) -> Result<Client> {
    let client = client.act_as(superuser(Uid(0), Gid(0)));
    match client.directory(b"/").await {
        Err(error) if error.code == Code::NotPermitted => refuse(format!(
            "'{}' is not an admin of the {end}: a mirror needs an admin's client file",
            client.file().user
        )),
        found => found.map(|_| client),
    }
}

async fn find(source: &Client, target: &Client, path: &[u8]) -> Result<Mirror> {
    let dir = target.directory(path).await?;
    let mut all = record::list(target).await?.all.into_iter();
    let path = shown(path);
    let cluster = source.file().cluster;
    match all.find(|mirror| mirror.here.dir == dir && mirror.target.is_some()) {
        Some(mirror) if mirror.peer.cluster == cluster => Ok(mirror),
        Some(Mirror { peer, .. }) => refuse(format!(
            "{path} is a mirror of cluster {}, not of cluster {cluster}: check --from",
            peer.cluster
        )),
        None => refuse(format!(
            "{path} is not the target of a mirror: run this in the cluster where 'quarry mirror status' lists the target"
        )),
    }
}

/// The least depth at which a round finds this again.
fn depth_to_repair(finding: &Finding, searched: Depth) -> Depth {
    searched.min(match finding.mismatch {
        Some(Mismatch::Entry(CheckMismatch::Contents)) => Depth::Bytes,
        Some(_) => Depth::Metadata,
        None => Depth::Replicas,
    })
}

struct Verifier {
    source: Client,
    target: Client,
    mirror: Mirror,
}

impl Verifier {
    async fn compare(&self, base: &Base, deep: bool) -> Result<Verification> {
        let depth = if deep { Depth::Bytes } else { Depth::Metadata };
        let source = side(&self.source, &base.source);
        let target = side(&self.target, &base.target);
        let comparison = compare(&source, &target, depth, None).await?;
        let mut findings: Vec<_> = comparison
            .notable
            .into_iter()
            .map(|one| one.finding)
            .collect();
        findings.retain(|finding| !finding.is_clean());
        let repairable = findings.iter().filter(|finding| finding.is_repairable());
        let needed = repairable
            .map(|finding| depth_to_repair(finding, depth))
            .max();
        if let Some(depth) = needed {
            holds::request_repair(&self.target, &base.target, depth).await?;
        }
        Ok(Verification {
            snapshot: base.target.name.clone(),
            entries: comparison.entries,
            findings,
        })
    }

    /// Holds the newest common snapshot at both ends. Returns it with the name of the hold.
    async fn hold_common(&self) -> Result<(Base, String)> {
        let Mirror { here, peer, .. } = &self.mirror;
        let id = self.mirror.id();
        for _ in 0..ATTEMPTS {
            let theirs = match complete_snapshots(&self.source, peer.dir, id).await {
                Err(error) if error.code == Code::Stale => break,
                all => all?,
            };
            let ours = complete_snapshots(&self.target, here.dir, id).await?;
            let common = ours.into_iter().rev().find_map(|target| {
                let source = named(&theirs, &target.name)?.clone();
                Some(Base { source, target })
            });
            let Some(base) = common else { continue };
            match self.hold(&base).await {
                Err(error) if error.code == Code::NotFound => {}
                lease => return Ok((base, lease?)),
            }
        }
        refuse(format!(
            "{} shares no snapshot with its source: complete a round with 'quarry mirror run' first",
            shown(&here.path)
        ))
    }

    async fn hold(&self, base: &Base) -> Result<String> {
        let now = record::list(&self.target).await?.now;
        let lease = holds::lease_name(Nanos(now.0.saturating_add(LEASE.as_nanos() as i64)));
        holds::add(&self.source, &base.source, &lease).await?;
        holds::add(&self.target, &base.target, &lease).await?;
        Ok(lease)
    }

    async fn release(&self, base: &Base, lease: &str) -> Result<()> {
        holds::release(&self.target, &base.target, lease).await?;
        holds::release(&self.source, &base.source, lease).await
    }

    /// Keeps replacing the hold by a later one, until that fails.
    async fn renew(&self, base: &Base, lease: &mut String) -> Error {
        loop {
            tokio::time::sleep(RENEW_EVERY).await;
            let renewed = match self.hold(base).await {
                Ok(next) => self.release(base, &std::mem::replace(lease, next)).await,
                Err(error) => Err(error),
            };
            if let Err(error) = renewed {
                return error.context("cannot keep the snapshot that is being compared");
            }
        }
    }
}
