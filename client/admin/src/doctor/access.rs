//! Checks that new S3 buckets are private and hard links are protected, and lists the public buckets.

use super::report::{Check, Finding};
use quarry_client::{Client, escaped};
use quarry_common::wire::meta::account::Switch;
use quarry_common::wire::meta::object::{ACL_XATTR, POLICY_XATTR, S3_PROTOCOL};
use quarry_common::wire::meta::{FileKind, GatewayOp, GatewayReply};
use quarry_common::{Code, Result};
use std::collections::BTreeSet;
use std::time::Duration;

/// The search for public buckets must not use up the time of the other checks.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the findings. A cluster that exposes no data has none.
pub async fn check(client: &Client) -> Vec<Finding> {
    let mut findings = Vec::from_iter(new_buckets(client).await);
    match tokio::time::timeout(SEARCH_TIMEOUT, public_buckets(client, &mut findings)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) if error.code == Code::NotSupported => {}
        Ok(Err(error)) => findings.push(incomplete(&error.text)),
        Err(_) => findings.push(incomplete("the search takes too long")),
    }
    if client.is_on(Switch::ProtectedHardlinks).await == Ok(false) {
        findings.push(Finding::warning(
            Check::HardLinks,
            "hard links are not protected: users can link files that they may not read",
            "run 'quarry cluster protected-hardlinks on', once any upgrade is finalized",
        ));
    }
    findings
}

fn incomplete(reason: &str) -> Finding {
    Finding::skipped(
        Check::Buckets,
        format!("cannot list all public buckets: {reason}"),
        "run this as an admin, or 'quarry stat' on the buckets",
    )
}

/// Adds a finding for each bucket of a running gateway that has a public ACL or a policy.
async fn public_buckets(client: &Client, findings: &mut Vec<Finding>) -> Result<()> {
    let GatewayReply::Published(mut gateways) =
        client.gateway_request(GatewayOp::Published).await?
    else {
        return Ok(());
    };
    gateways.retain(|(gateway, _)| gateway.protocol == S3_PROTOCOL);
    let roots: BTreeSet<&str> = gateways
        .iter()
        .map(|(_, settings)| settings.url.trim_end_matches('/'))
        .collect();
    for root in roots {
        let mut entries = client.list(
            client.stat(format!("{root}/").as_bytes()).await?.inode,
            true,
        );
        while let Some(entry) = entries.next().await? {
            let Some(attr) = entry
                .attr
                .filter(|attr| attr.kind == FileKind::Directory && attr.has_xattrs)
            else {
                continue;
            };
            // Every user may list the names of attributes.
            let names = client.list_xattr_inode(attr.inode).await?;
            let means = match [ACL_XATTR, POLICY_XATTR]
                .map(|wanted| names.iter().any(|name| name == wanted))
            {
                [false, false] => continue,
                [true, false] => "its ACL",
                [false, true] => "its policy",
                [true, true] => "its ACL and its policy",
            };
            let path = escaped(&[root.as_bytes(), b"/", &entry.name].concat());
            findings.push(Finding::ok(
                Check::Buckets,
                format!("the bucket {path} is public by {means}"),
            ));
        }
    }
    Ok(())
}

/// The finding, if new buckets are open to all users. It is a warning only if some user has an access key.
async fn new_buckets(client: &Client) -> Option<Finding> {
    if client.is_on(Switch::PrivateBuckets).await.ok()? {
        return None;
    }
    let text = "new S3 buckets are not private: every user can read them";
    let remedy =
        "run 'quarry cluster private-buckets on', and 'quarry chmod 700' on existing buckets";
    Some(
        if client
            .access_keys(None)
            .await
            .unwrap_or_default()
            .is_empty()
        {
            Finding::ok(
                Check::Buckets,
                format!("{text}; before you add an access key, {remedy}"),
            )
        } else {
            Finding::warning(Check::Buckets, text, remedy)
        },
    )
}
