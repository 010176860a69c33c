//! Lists access keys, and derives their secrets for gateways and admins.

use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use crate::serve::requests::protected::Protected;
use crate::serve::requests::registry::shorten;
use quarry_common::ids::KeyNumber;
use quarry_common::token::Key;
use quarry_common::version::Feature;
use quarry_common::wire::meta::account::{AccessKey, KeyLimits, Keyring, LimitsByKey, SecretKey};
use quarry_common::wire::meta::{Caller, User};
use quarry_common::{Code, Error, Result, codec};
use quarry_metaserver_state::cluster::accounts::{self, AccessKeyRecord};
use quarry_metaserver_state::cluster::map_state::users;
use quarry_metaserver_state::engine::callers;
use quarry_metaserver_store::blocking;
use std::collections::HashSet;

/// A secret is this many bytes in hexadecimal, which gives it the 40 characters that S3 tools expect.
const SECRET_LEN: usize = 20;

impl ClusterService {
    /// The keys of `user`, or all keys that the peer may see.
    pub(super) fn access_keys(
        &self,
        peer: &Peer,
        user: Option<&str>,
    ) -> Result<Vec<(AccessKey, KeyLimits)>> {
        let own = peer.user()?;
        let is_admin = self.caller(peer, None, &[])?.superuser;
        let view = self.kv.view();
        if let Some(other) = user.filter(|name| *name != own) {
            self.check_admin(peer)?;
            callers::user(&*view, other)?.ok_or_else(|| users::unknown(other))?;
        }
        let user = user.or((!is_admin).then_some(own));
        let records = accounts::access_keys(&*view)?;
        let mut keys: Vec<AccessKey> = records.into_iter().map(|record| record.key).collect();
        keys.retain(|key| user.is_none_or(|user| key.user == user));
        keys.sort_by(|a, b| (&a.user, a.created).cmp(&(&b.user, b.created)));
        let mut limits = accounts::key_limits(&*view)?;
        let with_limits = keys.into_iter().map(|key| {
            let limits = limits.remove(&key.id).unwrap_or_default();
            (key, limits)
        });
        Ok(with_limits.collect())
    }

    /// Masks or unmasks the secret of an imported key, so that the state alone reveals no secret.
    pub(super) fn toggle_mask(&self, id: &str, secret: &SecretKey) -> Result<SecretKey> {
        let master = Key {
            number: KeyNumber(0),
            secret: self.authority.secret("imported access keys"),
        };
        let mask = master
            .derive(id.as_bytes())
            .into_iter()
            .flat_map(|byte| [byte >> 4, byte & 0xf]);
        let toggle =
            |(digit, mask): (char, u8)| char::from_digit(digit.to_digit(16)? ^ u32::from(mask), 16);
        match secret
            .0
            .chars()
            .zip(mask)
            .map(toggle)
            .collect::<Option<String>>()
        {
            Some(digits) if digits.len() == 2 * SECRET_LEN => Ok(SecretKey(digits)),
            _ => Err(Error::new(
                Code::Invalid,
                "invalid secret key: expected 40 hexadecimal digits",
            )),
        }
    }

    /// The keyring for a gateway or an admin, unless it is the one that the peer knows.
    pub(super) fn keyring(
        &self,
        peer: &Peer,
        known: Option<u64>,
    ) -> Result<Option<(Keyring, LimitsByKey)>> {
        self.require(Feature::Gateways, "the S3 gateway")?;
        self.check_gateway(peer)?;
        let view = self.kv.view();
        let changes = accounts::changes(&*view)?;
        if known == Some(changes) {
            return Ok(None);
        }
        let mut all = blocking(|| accounts::all(&*view))?;
        let is_admin = all.user(peer.user()?).is_some_and(|own| own.admin);
        let protected = Protected::of(&all);
        // A secret would let a gateway act as its user through another gateway that has more rights.
        let may_act_as = |user: &&User| is_admin || protected.objection(&caller_of(user)).is_none();
        let served = all.users.iter().filter(may_act_as);
        let served: HashSet<&str> = served.map(|user| user.name.as_str()).collect();
        let master = Key {
            number: KeyNumber(0),
            secret: self.authority.secret("access keys"),
        };
        let mut keys = Vec::new();
        for record in accounts::access_keys(&*view)? {
            let is_served = served.contains(record.key.user.as_str());
            let secret = match accounts::masked_secret(&*view, &record.key.id)? {
                Some(masked) => self.toggle_mask(&record.key.id, &masked)?,
                None => derive_secret(&master, &record),
            };
            keys.push((record.key, is_served.then_some(secret)));
        }
        let holders: HashSet<&str> = keys.iter().map(|(key, _)| key.user.as_str()).collect();
        shorten(&mut all.users, |user| holders.contains(user.name.as_str()));
        let keyring = Keyring {
            changes,
            users: all.users,
            keys,
        };
        Ok(Some((keyring, accounts::key_limits(&*view)?)))
    }
}

fn caller_of(user: &User) -> Caller {
    Caller {
        uid: user.uid,
        gids: user.gids.clone(),
        superuser: user.admin,
        opened: Vec::new(),
    }
}

/// Users keep their secrets for years, so this derivation can never change.
fn derive_secret(master: &Key, record: &AccessKeyRecord) -> SecretKey {
    let label = codec::encode(&(&record.key.id, &record.key.user, record.added));
    let bytes = master.derive(&label);
    let digits = bytes[..SECRET_LEN].iter().map(|byte| format!("{byte:02x}"));
    SecretKey(digits.collect())
}
