//! The rights of a client machine: as whom it acts, and which requests it may send.

use quarry_common::ids::{Gid, InodeId, Uid};
use quarry_common::token::OpenFileToken;
use quarry_common::wire::meta::account::AccountOp;
use quarry_common::wire::meta::backups::{HOLD_PREFIX, SNAPSHOT_PREFIX};
use quarry_common::wire::meta::border::{BorderRead, Goal};
use quarry_common::wire::meta::certificate::CertificateOp;
use quarry_common::wire::meta::convert::ConvertOp;
use quarry_common::wire::meta::cursor::{CursorName, is_cursor};
use quarry_common::wire::meta::faults::FaultsOp;
use quarry_common::wire::meta::files::FileRead;
use quarry_common::wire::meta::machines::{Grant, Machine, NOBODY, Squashed};
use quarry_common::wire::meta::roles::Claim;
use quarry_common::wire::meta::scrub::ScrubOp;
use quarry_common::wire::meta::{AdminOp, Caller, GatewayRead, MetaBody, Op, Read, SnapshotChange};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::history_records::SnapshotRecord;
use quarry_metaserver_state::format::keys;
use quarry_metaserver_store::{Family, KvRead};

/// The caller of a machine's request. Without `act_as`, that is the machine's root.
pub(super) fn caller(
    grant: &Grant,
    squashed: &Squashed,
    act_as: Option<Caller>,
    opened: Vec<(InodeId, u8)>,
) -> Caller {
    let requested = act_as.unwrap_or_else(|| Caller::ordinary((Uid(0), Gid(0))));
    let is_any_user = requested.has_claim(Claim::AnyUser);
    let is_root = requested.superuser || requested.uid == Uid(0);
    let mut caller = Caller {
        superuser: false,
        opened,
        ..requested
    };
    if grant.root && is_root {
        for dir in &grant.dirs {
            caller.add_claim(Claim::SuperuserOf(*dir));
        }
    } else if !grant.root {
        squashed.apply(&mut caller);
        if is_any_user {
            (caller.uid, caller.gids) = (NOBODY.0, vec![NOBODY.1]);
            caller.add_claim(Claim::AnyUser);
            squashed.spared().for_each(|claim| caller.add_claim(claim));
        }
    }
    let within = grant.dirs.iter().copied().map(Claim::Within);
    for claim in within.chain(grant.above.iter().copied().map(Claim::Through)) {
        caller.add_claim(claim);
    }
    caller
}

/// Refuses what a mount and the file commands do not need. The state machine confines the rest.
pub(super) fn check_request(state: &dyn KvRead, machine: &Machine, body: &MetaBody) -> Result<()> {
    let name = &machine.name;
    if machine.grant.read_only && is_write(state, body)? {
        let text = format!("machine '{name}' is read-only");
        return Err(Error::new(Code::ReadOnly, text));
    }
    let is_allowed = match body {
        MetaBody::Read(read) => is_file_read(read),
        MetaBody::Admin(op) => is_open_to_machines(op),
        _ => true,
    };
    if is_allowed {
        return Ok(());
    }
    let text = format!(
        "'{name}' is a machine, which may only use the files in its directories: use an admin's or a user's client file (--cluster FILE)"
    );
    Err(Error::new(Code::NotPermitted, text))
}

fn is_write(state: &dyn KvRead, body: &MetaBody) -> Result<bool> {
    Ok(match body {
        MetaBody::Mutate { op, .. } => !is_for_reading(state, op)?,
        MetaBody::Read(Read::Open { want, .. }) => want & OpenFileToken::WRITE != 0,
        MetaBody::Admin(op) => matches!(op, AdminOp::Convert(ConvertOp::SetPolicy { .. })),
        _ => matches!(body, MetaBody::Accessed(_)),
    })
}

/// Whether a mutation only serves a reader: it is a lock, or concerns the snapshot of a watcher or a backup.
fn is_for_reading(state: &dyn KvRead, op: &Op) -> Result<bool> {
    let is_backup = |name: &[u8]| name.starts_with(SNAPSHOT_PREFIX.as_bytes());
    Ok(match op {
        Op::Lock { .. } | Op::Unlock { .. } => true,
        Op::TakeSnapshot { name, .. } => {
            is_backup(name) || CursorName::from_request(name).is_some()
        }
        Op::ChangeSnapshot { dir, at, change } => match change {
            SnapshotChange::Hold(label) | SnapshotChange::LetGo(label) => {
                label.starts_with(HOLD_PREFIX)
            }
            SnapshotChange::Delete => {
                let key = keys::snapshot(*dir, *at);
                let found: Option<SnapshotRecord> = load(state, Family::Snapshots, &key)?;
                // A request that is sent again finds its snapshot gone.
                found.is_none_or(|found| is_cursor(&found.name) || is_backup(&found.name))
            }
            SnapshotChange::Rename(_) | SnapshotChange::LockUntil(_) => false,
        },
        _ => false,
    })
}

fn is_file_read(read: &Read) -> bool {
    match read {
        Read::Gateway { read, .. } => {
            matches!(read, GatewayRead::Applied(_) | GatewayRead::Layouts(_))
        }
        Read::Files { read, .. } => !matches!(read, FileRead::Object(_)),
        Read::Border { read, .. } => match read {
            BorderRead::Path(cursor) => !matches!(
                cursor.goal,
                Goal::Object(_) | Goal::ObjectEntry { .. } | Goal::Keys(_) | Goal::Describe(_)
            ),
            BorderRead::Paths { .. } => true,
            BorderRead::KeyEntries { .. } => false,
        },
        _ => true,
    }
}

/// None of these replies with a path. Those that change something check the caller themselves.
fn is_open_to_machines(op: &AdminOp) -> bool {
    matches!(
        op,
        AdminOp::Space
            | AdminOp::Usage
            | AdminOp::Status
            | AdminOp::Reclaiming
            | AdminOp::Members
            | AdminOp::Settings
            | AdminOp::Clients(_)
            | AdminOp::BindCursor(_)
            | AdminOp::Scrub(ScrubOp::UnreadableChunks)
            | AdminOp::Convert(ConvertOp::Policy(_) | ConvertOp::SetPolicy { .. })
            | AdminOp::ReadEncryption(_)
            | AdminOp::Faults(FaultsOp::Report(..))
            | AdminOp::Certificate(CertificateOp::Renew { .. })
            | AdminOp::Account(
                AccountOp::Groups
                    | AccountOp::Page { .. }
                    | AccountOp::Switch(_)
                    | AccountOp::Machines
                    | AccountOp::GrantedDirectories
            )
    )
}
