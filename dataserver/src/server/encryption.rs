//! Reports the encryption of the data directories, and finds out whether the cluster requires it.

use super::insist;
use super::slots::Slots;
use crate::metaservers::Metaservers;
use quarry_common::sync::lock;
use quarry_common::wire::meta::account::{AccountOp, AccountReply, Switch};
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::workers::{REPORT_EVERY, WorkersOp};
use quarry_common::wire::meta::{AdminOp, MetaBody, MetaReply};
use quarry_common::{Code, Error, Result};
use std::sync::Arc;
use std::time::Instant;

/// Whether the cluster requires encrypted data directories. Waits for the metaservers indefinitely.
pub(super) async fn is_required(metaservers: &Metaservers) -> Result<bool> {
    let op = AdminOp::Account(AccountOp::Switch(Switch::RequireEncryption));
    match Box::pin(insist(metaservers, MetaBody::Admin(op))).await {
        Ok(MetaReply::Admin(AdminReply::Account(AccountReply::Switch(on)))) => Ok(on),
        Ok(_) => Err(Error::malformed("unexpected reply type")),
        Err(error) if error.code == Code::NotSupported => Ok(false),
        Err(error) => Err(error),
    }
}

/// Reports the slots' latest findings until it is dropped, so a hung disk does not delay it.
pub(super) async fn report(slots: Arc<Slots>) {
    let mut repeater = slots.node.notices.repeater();
    loop {
        tokio::time::sleep(REPORT_EVERY).await;
        let found = lock(&slots.encryption).clone().into_iter();
        let op = WorkersOp::Directories(
            found
                .map(|(path, kind)| (path.display().to_string(), kind))
                .collect(),
        );
        if !repeater.is_due(op.clone(), Instant::now()) {
            continue;
        }
        if let Err(error) = slots
            .metaservers
            .call(MetaBody::Admin(AdminOp::Workers(op)), REPORT_EVERY)
            .await
        {
            repeater.handle_failed();
            tracing::debug!("cannot report the directories: {error}");
        }
    }
}
