//! Puts refusals and administrative requests into the audit log. They pass through Raft, so every metaserver records them.

use super::caller::Peer;
use crate::serve::ShardService;
use quarry_common::ids::{Uid, Version};
use quarry_common::sync::lock;
use quarry_common::trace::{self, RateLimit};
use quarry_common::version::Feature;
use quarry_common::wire::meta::account::{AccountChange, AccountOp};
use quarry_common::wire::meta::balance::BalanceOp;
use quarry_common::wire::meta::clients::ClientsOp;
use quarry_common::wire::meta::convert::ConvertOp;
use quarry_common::wire::meta::fsck::FsckOp;
use quarry_common::wire::meta::gateway::GatewayRefusal;
use quarry_common::wire::meta::join::JoinOp;
use quarry_common::wire::meta::keys::KeysOp;
use quarry_common::wire::meta::pools::PoolsOp;
use quarry_common::wire::meta::protection::ProtectionOp;
use quarry_common::wire::meta::read_encryption::ReadEncryptionOp;
use quarry_common::wire::meta::recovery::RecoveryOp;
use quarry_common::wire::meta::retirement::RetirementOp;
use quarry_common::wire::meta::roles::Claim;
use quarry_common::wire::meta::scrub::ScrubOp;
use quarry_common::wire::meta::shards::ShardsOp;
use quarry_common::wire::meta::{AdminOp, MetaBody, MetaReply, MetaRequest, Op, OpReply, Outcome};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::engine::audit::Event;
use quarry_metaserver_state::machine::command::Action;
use std::collections::HashMap;
use std::fmt::Debug;
use std::time::Instant;

/// Longer texts are cut off.
const TEXT_CHARS_MAX: usize = 4_096;

/// The table of limits is emptied at this size.
const LIMITS_MAX: usize = 16 << 10;

/// Limits the refusals that are recorded for each user, so that one user cannot flood the log or hide those of others.
pub(super) type RefusalLimits = HashMap<Option<Uid>, RateLimit>;

/// The error of a request that was refused for lack of permission.
pub(super) fn refusal(result: &Result<MetaReply>) -> Option<&Error> {
    let (Err(error) | Ok(MetaReply::Done(OpReply::Transacted(Outcome::Aborted { error, .. })))) =
        result
    else {
        return None;
    };
    matches!(error.code, Code::AccessDenied | Code::NotPermitted).then_some(error)
}

/// The area and a description of a request that changes the cluster or exports its secrets.
fn admin_change(op: &AdminOp) -> Option<(&'static str, String)> {
    let (area, detail): (_, &dyn Debug) = match op {
        AdminOp::Account(AccountOp::Change {
            change: AccountChange::Import { groups, users },
            ..
        }) => {
            return Some((
                "accounts",
                format!(
                    "Import of {} users and {} groups",
                    users.len(),
                    groups.len()
                ),
            ));
        }
        AdminOp::Account(AccountOp::Change { change, .. }) => ("accounts", change),
        AdminOp::Clients(ClientsOp::Evict(session)) => {
            return Some(("sessions", format!("Evict session {session}")));
        }
        AdminOp::AddUser(_)
        | AdminOp::RenewUser(_)
        | AdminOp::Join(JoinOp::CreateMachineToken(_)) => ("accounts", op),
        AdminOp::Retirement(RetirementOp::List | RetirementOp::WhatIf { .. })
        | AdminOp::Balance(BalanceOp::Status)
        | AdminOp::Protection(ProtectionOp::Status)
        | AdminOp::Shards(ShardsOp::Table | ShardsOp::Status) => return None,
        AdminOp::AddMetaserver(_)
        | AdminOp::RemoveMetaserver(_)
        | AdminOp::TransferLeader(_)
        | AdminOp::Upgrade(_)
        | AdminOp::Retirement(_)
        | AdminOp::Shards(_)
        | AdminOp::Join(JoinOp::CreateToken(_)) => ("servers", op),
        AdminOp::Keys(KeysOp::Rotate) | AdminOp::ReadEncryption(ReadEncryptionOp::Set { .. }) => {
            ("security", op)
        }
        AdminOp::Balance(_)
        | AdminOp::Split { .. }
        | AdminOp::CreatePool(_)
        | AdminOp::Scrub(ScrubOp::Change(_))
        | AdminOp::Pools(PoolsOp::Create(..) | PoolsOp::Set(..) | PoolsOp::Remove(_))
        | AdminOp::Convert(
            ConvertOp::SetPolicy { .. } | ConvertOp::ToReplicas(_) | ConvertOp::SetPace(_),
        ) => ("storage", op),
        // The other changes record the progress of rounds.
        AdminOp::ChangeMirror(change) if change.expected.is_none() || change.record.is_none() => {
            ("recovery", op)
        }
        AdminOp::Protection(_)
        | AdminOp::Fsck(FsckOp::CorrectCounts(_))
        | AdminOp::Recovery(
            RecoveryOp::Export(None) | RecoveryOp::SetSchedule(_) | RecoveryOp::Confirm { .. },
        ) => ("recovery", op),
        _ => return None,
    };
    Some((area, format!("{detail:?}")))
}

fn cut(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

fn event(peer: &Peer, op: &str, uid: Option<Uid>, fields: &[(&str, &str)]) -> Event {
    Event {
        op: op.to_owned(),
        user: peer.name.id().to_owned(),
        uid,
        fields: fields
            .iter()
            .map(|(key, text)| ((*key).to_owned(), cut(text)))
            .collect(),
        ..Event::default()
    }
}

impl ShardService {
    fn records_events(&self) -> bool {
        self.audit_stats().is_some() && self.offers(Feature::AuditEvents).unwrap_or(false)
    }

    async fn record(&self, event: Event) {
        if let Err(error) = self.propose(Version::default(), Action::Audit(event)).await {
            tracing::warn!(%error, "cannot add a request to the audit log");
        }
    }

    async fn record_refusal(&self, event: Event) {
        let admitted = {
            let mut limits = lock(&self.handlers.refusal_limits);
            if limits.len() >= LIMITS_MAX {
                limits.clear();
            }
            limits.entry(event.uid).or_default().admit(Instant::now())
        };
        if let Some(suppressed) = admitted {
            self.record(Event {
                suppressed,
                ..event
            })
            .await;
        }
    }

    /// Records an admin's request before it runs, so that a crash cannot leave a change without a record.
    pub(super) async fn audit_admin(&self, peer: &Peer, op: &AdminOp) -> Option<Event> {
        let (area, mut detail) = self.records_events().then(|| admin_change(op))??;
        if let AdminOp::Clients(ClientsOp::Evict(session)) = op
            && let Ok(machine) = self.machine_of(*session)
        {
            detail = format!("{detail} on {machine}");
        }
        let admin = self
            .caller(peer, None, &[])
            .ok()
            .filter(|caller| caller.superuser)?;
        let event = event(
            peer,
            "admin",
            Some(admin.uid),
            &[("area", area), ("detail", &detail)],
        );
        self.record(event.clone()).await;
        Some(event)
    }

    /// Records that the request of [`ShardService::audit_admin`] has failed.
    pub(super) async fn audit_admin_failure(&self, mut event: Event, error: &Error) {
        event.op = "admin_failed".to_owned();
        event
            .fields
            .push(("reason".to_owned(), cut(&error.to_string())));
        self.record(event).await;
    }

    /// Records a request that this metaserver has refused.
    pub(super) async fn audit_refusal(&self, peer: &Peer, request: MetaRequest, error: &Error) {
        // Clients try to remove a tree in one step to learn whether they may.
        if !self.records_events()
            || matches!(
                request.body,
                MetaBody::Mutate {
                    op: Op::RemoveTree { .. },
                    ..
                }
            )
        {
            return;
        }
        let caller = self
            .caller(peer, request.act_as, &[])
            .or_else(|_| self.caller(peer, None, &[]))
            .ok();
        // An HDFS gateway reports the refusal itself, with the client's address and path.
        if caller
            .as_ref()
            .is_some_and(|caller| caller.has_claim(Claim::HdfsRules))
        {
            return;
        }
        let (call, inode) = trace::meta_label(&request.body);
        let reason = error.to_string();
        let mut event = event(
            peer,
            "refused",
            caller.map(|caller| caller.uid),
            &[("call", call), ("reason", &reason)],
        );
        if let MetaBody::Admin(op) = &request.body {
            event
                .fields
                .extend(admin_change(op).map(|(_, detail)| ("detail".to_owned(), cut(&detail))));
        }
        self.record_refusal(Event { inode, ..event }).await;
    }

    /// Records a login or a call that a gateway has refused.
    pub(in crate::serve) async fn audit_gateway_refusal(
        &self,
        peer: &Peer,
        refusal: GatewayRefusal,
    ) {
        if self.records_events() {
            let fields = [
                ("call", &*refusal.call),
                ("address", &refusal.address),
                ("reason", &refusal.reason),
            ];
            let real_user = refusal.real_user;
            let path = refusal.path.as_deref().map(cut);
            self.record_refusal(Event {
                real_user,
                path,
                ..event(peer, "refused", refusal.uid, &fields)
            })
            .await;
        }
    }
}
