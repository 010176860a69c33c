//! The rights of a client machine: as whom it acts, and which requests it may send.

use super::protected::Protected;
use quarry_common::ids::{Gid, InodeId, Uid};
use quarry_common::token::OpenFileToken;
use quarry_common::wire::meta::account::AccountOp;
use quarry_common::wire::meta::border::{BorderRead, Goal};
use quarry_common::wire::meta::certificate::CertificateOp;
use quarry_common::wire::meta::faults::FaultsOp;
use quarry_common::wire::meta::files::FileRead;
use quarry_common::wire::meta::machines::{Grant, Machine, NOBODY};
use quarry_common::wire::meta::roles::Claim;
use quarry_common::wire::meta::{AdminOp, Caller, GatewayRead, MetaBody, Op, Read};
use quarry_common::{Code, Error, Result};

/// The caller of a machine's request. Without `act_as`, that is the machine's root.
pub(super) fn caller(
    grant: &Grant,
    protected: &Protected,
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
        protected.squash(&mut caller);
        if is_any_user {
            (caller.uid, caller.gids) = (NOBODY.0, vec![NOBODY.1]);
            caller.add_claim(Claim::AnyUser);
            protected.spare(&mut caller);
        }
    }
    let within = grant.dirs.iter().copied().map(Claim::Within);
    for claim in within.chain(grant.above.iter().copied().map(Claim::Through)) {
        caller.add_claim(claim);
    }
    caller
}

/// Refuses what a mount and the file commands do not need. The state machine confines the rest.
pub(super) fn check_request(machine: &Machine, body: &MetaBody) -> Result<()> {
    let name = &machine.name;
    if machine.grant.read_only && is_write(body) {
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

fn is_write(body: &MetaBody) -> bool {
    match body {
        MetaBody::Mutate { op, .. } => !matches!(op, Op::Lock { .. } | Op::Unlock { .. }),
        MetaBody::Read(Read::Open { want, .. }) => want & OpenFileToken::WRITE != 0,
        _ => matches!(body, MetaBody::Accessed(_)),
    }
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
        Read::Redundancies => false,
        _ => true,
    }
}

/// None of these names a path. Those that change something check for an admin themselves.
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
            | AdminOp::ReadEncryption(_)
            | AdminOp::Faults(FaultsOp::Report(..))
            | AdminOp::Certificate(CertificateOp::Renew { .. })
            | AdminOp::Account(
                AccountOp::Groups
                    | AccountOp::Page { .. }
                    | AccountOp::Switch(_)
                    | AccountOp::Machines
            )
    )
}
