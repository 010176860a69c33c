//! Remembers where this process found each identity, and its newest certificate.
//!
//! A [`ClientFile`](crate::ClientFile) is a plain value that programs build, copy and keep for years. It has no place
//! for its path and cannot change when its certificate is renewed. Both are therefore kept here, under the hash that all
//! renewals of a certificate share.

use quarry_common::identity::Identity;
use quarry_common::identity::renewal::{IdentityFile, RenewalStatus};
use quarry_common::sync::lock;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

#[derive(Default)]
struct Origin {
    files: Vec<IdentityFile>,
    /// The renewed or reissued identity that replaces this one.
    successor: Option<Arc<Identity>>,
    status: Option<RenewalStatus>,
}

fn with_origin<T>(identity: &Identity, access: impl FnOnce(&mut Origin) -> T) -> T {
    static ORIGINS: Mutex<BTreeMap<[u8; 32], Origin>> = Mutex::new(BTreeMap::new());
    let mut origins = lock(&ORIGINS);
    let origin = origins.entry(identity.hash()).or_default();
    let result = access(origin);
    // A dashboard connects with ever new identities, of which there is nothing to remember.
    if origin.files.is_empty() && origin.successor.is_none() && origin.status.is_none() {
        origins.remove(&identity.hash());
    }
    result
}

/// Whether `new` is a renewal of `old`, or an identity that was issued to replace it.
fn succeeds(new: &Identity, old: &Identity) -> bool {
    let (new, old) = (new.credential(), old.credential());
    (new.issued, new.not_after) > (old.issued, old.not_after)
}

/// Notes that `identity` was loaded from `file`.
pub(crate) fn add_file(identity: &Identity, file: IdentityFile) {
    with_origin(identity, |origin| {
        if origin.files.iter().all(|known| known.path() != file.path()) {
            origin.files.push(file);
        }
    });
}

/// The files from which `identity` was loaded.
pub(crate) fn files(identity: &Identity) -> Vec<IdentityFile> {
    with_origin(identity, |origin| origin.files.clone())
}

/// Notes the state of a client that started with the identity `first` and now uses `current`.
pub(crate) fn update(first: &Identity, current: &Arc<Identity>, status: RenewalStatus) {
    with_origin(first, |origin| {
        if succeeds(current, origin.successor.as_deref().unwrap_or(first)) {
            origin.successor = Some(Arc::clone(current));
        }
        origin.status = Some(status);
    });
}

/// The identity to connect with in place of `identity`.
pub(crate) fn newest(identity: Identity) -> Arc<Identity> {
    let successor = with_origin(&identity, |origin| origin.successor.clone());
    let successor = successor.filter(|successor| succeeds(successor, &identity));
    successor.unwrap_or_else(|| Arc::new(identity))
}

/// How the renewal of `identity` is going, if a client has used it.
pub(crate) fn status(identity: &Identity) -> Option<RenewalStatus> {
    with_origin(identity, |origin| origin.status.clone())
}
