//! The settings that are needed to admit a request, and a short-lived cache of them.

use super::Kind;
use crate::access::{CannedAcl, Policy};
use crate::gateway::Gateway;
use crate::{error, key, xml};
use quarry_common::computer::Computer;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use quarry_common::wire::meta::{FileKind, User};
use quarry_common::{Code, Error};
use s3s::S3Result;
use s3s::dto::{CORSConfiguration, CORSRule};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A change at another gateway takes this long to apply here.
const TTL: Duration = Duration::from_secs(1);

const BUCKETS_MAX: usize = 1_024;

/// The grants and CORS rules of a bucket. A setting that cannot be parsed allows nothing.
#[derive(Default)]
pub(crate) struct Settings {
    pub name: String,
    /// The directory of the buckets.
    pub root: InodeId,
    /// Without the rights of an admin. `None` if the gateway cannot act as the owner.
    pub owner: Option<User>,
    pub acl: CannedAcl,
    pub policy: Policy,
    pub cors: Option<Vec<CORSRule>>,
}

/// The settings of recently used buckets.
#[derive(Default)]
pub(crate) struct SettingsCache(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    /// The cached settings, each with the time at which its load began.
    by_name: HashMap<String, (Instant, Arc<Settings>)>,
    /// Keeps a load that an invalidation has overtaken out of the cache.
    invalidated_at: Option<Instant>,
}

impl SettingsCache {
    /// Makes a change that this gateway has made apply at once.
    pub fn invalidate(&self) {
        *lock(&self.0) = Entries {
            by_name: HashMap::new(),
            invalidated_at: Some(Instant::now()),
        };
    }
}

impl Settings {
    /// The settings of a bucket, at most [`TTL`] old.
    pub async fn cached(gateway: &Gateway, bucket: &str) -> S3Result<Arc<Settings>> {
        if let Some((loaded_at, settings)) = lock(&gateway.settings.0).by_name.get(bucket)
            && loaded_at.elapsed() < TTL
        {
            return Ok(Arc::clone(settings));
        }
        let started = Instant::now();
        let path = key::bucket_path(gateway.root(), bucket)?;
        let settings = Arc::new(
            match Box::pin(Settings::load(gateway, bucket, &path)).await {
                Err(error) if matches!(error.code, Code::AccessDenied | Code::NotPermitted) => {
                    Settings::default()
                }
                loaded => loaded.map_err(|error| error::in_bucket(error, bucket))?,
            },
        );
        let mut entries = lock(&gateway.settings.0);
        if entries.by_name.len() >= BUCKETS_MAX * Computer::current().scale() {
            entries.by_name.clear();
        }
        if entries.invalidated_at < Some(started) {
            entries
                .by_name
                .insert(bucket.to_owned(), (started, Arc::clone(&settings)));
        }
        Ok(settings)
    }

    async fn load(gateway: &Gateway, bucket: &str, path: &[u8]) -> quarry_common::Result<Settings> {
        let attr = gateway.client.lstat(path).await?;
        if attr.kind != FileKind::Directory {
            return Err(Error::new(Code::NotFound, "not a directory"));
        }
        let Some(owner) = gateway
            .keys
            .user(attr.uid)
            .filter(|_| gateway.keys.has_s3_access())
        else {
            return Ok(Settings::default());
        };
        let owner = User {
            admin: false,
            ..owner
        };
        let names = [Kind::Acl, Kind::Policy, Kind::Cors].map(Kind::xattr);
        let stored = gateway
            .act_as(&owner)
            .xattrs_inode(&attr, |name| names.contains(&name))
            .await?;
        let [acl, policy, cors] = names.map(|wanted| {
            stored
                .iter()
                .find(|(name, _)| name == wanted)
                .map(|(_, value)| value)
        });
        Ok(Settings {
            name: bucket.to_owned(),
            root: attr.parent,
            owner: Some(owner),
            acl: acl
                .and_then(|mark| CannedAcl::from_mark(mark))
                .unwrap_or_default(),
            policy: policy
                .and_then(|text| Policy::parse(text, bucket).ok())
                .unwrap_or_default(),
            cors: cors.map(|text| {
                xml::decode::<CORSConfiguration>(text)
                    .unwrap_or_default()
                    .cors_rules
            }),
        })
    }
}
