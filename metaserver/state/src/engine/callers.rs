//! Looks up the sessions and users on whose behalf commands run.

use super::txn::load;
use crate::format::data_records::{SessionRecord, UserRecord};
use crate::format::keys::{self, SessionKey};
use crate::format::records::Record;
use quarry_common::Result;
use quarry_common::ids::SessionId;
use quarry_common::wire::meta::User;
use quarry_metaserver_store::{Family, KvRead, read_all};

/// An open session, for readers: its user, and the certificate to which its capabilities are bound.
pub fn find(state: &dyn KvRead, session: SessionId) -> Result<Option<SessionRecord>> {
    load(
        state,
        Family::Sessions,
        &keys::session(session, SessionKey::Record),
    )
}

/// All users, by name.
pub fn users(state: &dyn KvRead) -> Result<Vec<User>> {
    read_all(state, Family::Users, &[], |_, value| {
        Ok(UserRecord::from_bytes(value)?.0)
    })
}

/// The user of that name.
pub fn user(state: &dyn KvRead, name: &str) -> Result<Option<User>> {
    let record: Option<UserRecord> = load(state, Family::Users, &keys::user(name))?;
    Ok(record.map(|record| record.0))
}
