//! Describes how S3's settings affect a file or a bucket, for `quarry stat`.

use super::Kind;
use crate::access::{Action, CannedAcl, Policy};
use crate::lifecycle::Rule;
use crate::xml;
use quarry_client::Client;
use quarry_common::ids::InodeId;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, FileKind};
use quarry_common::{Code, Result};

/// The settings that make something public or let it expire, in words. Those that the user may not read are missing.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct Summary {
    pub public: Vec<String>,
    pub expiry: Vec<String>,
}

/// The ACL, the policy and the lifecycle rules of an inode. A missing one is empty.
async fn stored(client: &Client, attr: &Attr) -> Result<[Vec<u8>; 3]> {
    let names = [Kind::Acl, Kind::Policy, Kind::Lifecycle].map(Kind::xattr);
    let xattrs = match client
        .xattrs_inode(attr, |name| names.contains(&name))
        .await
    {
        Err(error) if is_out_of_reach(error.code) => Vec::new(),
        xattrs => xattrs?,
    };
    Ok(names.map(|wanted| {
        let found = xattrs.iter().find(|(name, _)| name == wanted);
        found.map(|(_, value)| value.clone()).unwrap_or_default()
    }))
}

fn is_out_of_reach(code: Code) -> bool {
    matches!(code, Code::AccessDenied | Code::Stale | Code::NotSupported)
}

/// Gateways apply none of the rules of a configuration that is invalid.
fn expiring_rules(stored: &[u8]) -> Vec<Rule> {
    let mut rules = Rule::enabled(&xml::decode(stored).unwrap_or_default()).unwrap_or_default();
    rules.retain(Rule::expires_objects);
    rules
}

impl Summary {
    /// The settings of the inode at an absolute path, and for a file those of its bucket that cover its key.
    ///
    /// # Errors
    /// Those of any metaserver request.
    pub async fn of(client: &Client, path: &[u8], attr: &Attr) -> Result<Summary> {
        let mut summary = Summary::default();
        let names: Vec<&[u8]> = path
            .split(|byte| *byte == b'/')
            .filter(|name| !name.is_empty())
            .collect();
        let [acl, policy, rules] = stored(client, attr).await?;
        if CannedAcl::in_effect(attr, &acl) != CannedAcl::Private {
            summary.public.push(format!("ACL {}", acl.escape_ascii()));
        }
        if attr.kind == FileKind::File {
            summary.add_buckets(client, &names, attr).await?;
        } else {
            let bucket = String::from_utf8_lossy(names.last().copied().unwrap_or_default());
            if Policy::parse(&policy, &bucket).is_ok_and(|policy| !policy.is_empty()) {
                summary.public.push("bucket policy".to_owned());
            }
            summary.expiry = expiring_rules(&rules).iter().map(Rule::describe).collect();
        }
        Ok(summary)
    }

    async fn add_buckets(&mut self, client: &Client, names: &[&[u8]], file: &Attr) -> Result<()> {
        let entries = match client.path_entries(InodeId::ROOT, names).await {
            Err(error) if is_out_of_reach(error.code) => return Ok(()),
            entries => entries?,
        };
        // The path leads through a symbolic link or into a snapshot.
        if entries.last().is_none_or(|last| last.inode != file.inode) {
            return Ok(());
        }
        for (depth, entry) in entries.iter().enumerate().skip(1) {
            let [_, policy, rules] = stored(client, &entry.dir).await?;
            let bucket = String::from_utf8_lossy(names[depth - 1]);
            let key = String::from_utf8_lossy(&names[depth..].join(&b'/')).into_owned();
            if Policy::parse(&policy, &bucket).is_ok_and(|policy| policy.allows(Action::Get, &key))
            {
                self.public.push(format!("policy of the bucket {bucket:?}"));
            }
            let mut rules = expiring_rules(&rules);
            rules.retain(|rule| rule.is_due(&key, file.size, Nanos(0), Nanos(i64::MAX)));
            self.expiry.extend(rules.iter().map(Rule::describe));
        }
        Ok(())
    }
}
