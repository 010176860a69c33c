//! Checks that new S3 buckets are private.

use super::report::{Check, Finding};
use quarry_client::Client;
use quarry_common::wire::meta::account::Switch;

/// The finding, if new buckets are open to all users. It is a warning only if somebody has an access key.
pub async fn check(client: &Client) -> Option<Finding> {
    if client.is_on(Switch::PrivateBuckets).await.ok()? {
        return None;
    }
    let text = "new S3 buckets are not private: every user can read them";
    let remedy =
        "run 'quarry cluster private-buckets on', and 'quarry chmod 700' on existing buckets";
    Some(
        match client
            .access_keys(None)
            .await
            .unwrap_or_default()
            .is_empty()
        {
            true => Finding::ok(
                Check::Buckets,
                format!("{text}; before you add an access key, {remedy}"),
            ),
            false => Finding::warning(Check::Buckets, text, remedy),
        },
    )
}
