//! Adds, enrols, revokes and removes client machines. Each is one record, `accounts/machine/NAME`.

use crate::cluster::map_state::users::{check_name_of, name_taken};
use crate::engine::callers;
use crate::engine::txn::{Txn, load};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::Record;
use quarry_common::identity::Role;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::machines::{
    GRANT_INODES_MAX, Grant, MACHINES_MAX, Machine, MachineChange,
};
use quarry_common::wire::meta::roles::SUBTREES_MAX;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, read_all};

const PREFIX: &[u8] = b"accounts/machine/";

impl Record for Machine {
    const WHAT: &'static str = "a client machine";
}

fn key(name: &str) -> Vec<u8> {
    [PREFIX, name.as_bytes()].concat()
}

/// The machine with that name.
#[doc(hidden)]
pub fn machine(state: &dyn KvRead, name: &str) -> Result<Option<Machine>> {
    load(state, Family::System, &key(name))
}

/// All machines, by name.
#[doc(hidden)]
pub fn machines(state: &dyn KvRead) -> Result<Vec<Machine>> {
    read_all(state, Family::System, PREFIX, |_, value| {
        Machine::from_bytes(value)
    })
}

/// Refuses the name of a machine for a new user or machine.
pub(super) fn check_not_machine(txn: &Txn<'_>, name: &str) -> OpResult<()> {
    if txn.get_bytes(Family::System, &key(name))?.is_none() {
        return Ok(());
    }
    let text = format!(
        "machine '{name}' already exists: choose another name, or enrol it again with 'quarry machine token {name}'"
    );
    Err(OpError::refused(Code::Exists, text))
}

/// The error for a token that no machine has.
#[doc(hidden)]
pub fn unknown_token() -> Error {
    let text = "the join token was already used, replaced or revoked: create a new one with 'quarry machine token NAME'";
    Error::new(Code::NotPermitted, text)
}

fn checked(grant: Grant) -> Result<Grant> {
    // A caller without directories would not be confined.
    if (1..=SUBTREES_MAX).contains(&grant.dirs.len())
        && grant.dirs.len() + grant.above.len() <= GRANT_INODES_MAX
    {
        return Ok(grant);
    }
    let text = format!(
        "a machine needs 1 to {SUBTREES_MAX} directories, and at most {GRANT_INODES_MAX} with their ancestors"
    );
    Err(Error::new(Code::Invalid, text))
}

fn add(txn: &mut Txn<'_>, name: &str, grant: Grant) -> OpResult<()> {
    check_name_of("machine", name).map_err(OpError::Refused)?;
    check_not_machine(txn, name)?;
    if let Some(user) = callers::user(txn.state(), name).map_err(OpError::Broken)? {
        return Err(OpError::Refused(name_taken(&user)));
    }
    if machines(txn.state()).map_err(OpError::Broken)?.len() >= MACHINES_MAX {
        let text = format!("a cluster is limited to {MACHINES_MAX} machines");
        return Err(OpError::refused(Code::TooBig, text));
    }
    let new = Machine {
        name: name.to_owned(),
        grant: checked(grant).map_err(OpError::Refused)?,
        token: None,
        claim: None,
        is_enrolled: false,
    };
    txn.put(Family::System, key(name), &new);
    Ok(())
}

pub(super) fn change(
    txn: &mut Txn<'_>,
    name: &str,
    clock: Nanos,
    change: MachineChange,
) -> OpResult<()> {
    let found = txn.get::<Machine>(Family::System, &key(name))?;
    let mut machine = match (found, &change) {
        (_, MachineChange::Add(grant)) => return add(txn, name, grant.clone()),
        (Some(machine), _) => machine,
        (None, _) => {
            let name = name.escape_debug();
            let text = format!("there is no machine '{name}': 'quarry machine list' lists them");
            return Err(OpError::refused(Code::NotFound, text));
        }
    };
    match change {
        MachineChange::Add(grant) | MachineChange::SetGrant(grant) => {
            machine.grant = checked(grant).map_err(OpError::Refused)?
        }
        MachineChange::SetToken(token) => (machine.token, machine.claim) = (Some(token), None),
        MachineChange::Redeem { token, claim } => {
            if machine.token != Some(token) || *machine.claim.get_or_insert(claim) != claim {
                return Err(OpError::Refused(unknown_token()));
            }
            machine.is_enrolled = true;
        }
        MachineChange::Revoke => {
            (machine.token, machine.claim, machine.is_enrolled) = (None, None, false);
            super::revoke(txn, Role::User, name, clock)?;
        }
        MachineChange::Remove => {
            txn.delete(Family::System, key(name));
            return super::revoke(txn, Role::User, name, clock);
        }
    }
    txn.put(Family::System, key(name), &machine);
    Ok(())
}
