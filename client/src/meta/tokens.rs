//! What an open file may be read and written with, whatever becomes of its mode: openings, as the metaserver gave them.

use quarry_common::limits::OPENING_LIFE;
use quarry_common::token::Opening;
use quarry_common::wire::meta::Caller;
use std::sync::{Arc, Mutex, MutexGuard};

/// The openings of one file, shared by all who have it open here.
#[derive(Clone, Debug, Default)]
pub(crate) struct OpenFileTokens(Arc<Mutex<Vec<Opening>>>);

impl OpenFileTokens {
    fn lock(&self) -> MutexGuard<'_, Vec<Opening>> {
        self.0.lock().expect("nobody panics with this lock")
    }

    /// Those that there are.
    pub fn all(&self) -> Vec<Opening> {
        self.lock().clone()
    }

    /// Adds one, in the place of those that allow no more.
    pub fn add(&self, new: Opening) {
        let mut all = self.lock();
        all.retain(|old| old.inode != new.inode || old.may | new.may != new.may);
        all.push(new);
    }

    /// Adds one if there is any.
    pub fn add_all(&self, new: Option<Opening>) {
        new.into_iter().for_each(|new| self.add(new));
    }

    /// These and others: for what reads one file and writes another.
    pub fn with(&self, others: &OpenFileTokens) -> OpenFileTokens {
        let both = [self.all(), others.all()].concat();
        OpenFileTokens(Arc::new(Mutex::new(both)))
    }

    /// Those that are to be renewed at that time, in seconds since 1970.
    pub fn due(&self, now: u64) -> Vec<Opening> {
        let due = |opening: &&Opening| opening.expires_at < now + OPENING_LIFE.as_secs() / 2;
        self.lock().iter().filter(due).cloned().collect()
    }
}

/// On whose behalf something is asked: of an admin's requests, whom it acts for; and what that one has open.
#[derive(Clone, Copy, Debug, Default)]
pub struct Credentials<'a> {
    /// Whom an admin acts for.
    pub act_as: Option<&'a Caller>,
    /// Files that the request is about.
    pub opened: &'a [Opening],
}

impl<'a> From<Option<&'a Caller>> for Credentials<'a> {
    fn from(act_as: Option<&'a Caller>) -> Credentials<'a> {
        Credentials {
            act_as,
            opened: &[],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::InodeId;

    fn opening(may: u8, expires_at: u64) -> Opening {
        Opening {
            expires_at,
            ..Opening::unsigned(InodeId(7), may)
        }
    }

    #[test]
    fn a_file_has_one_opening_for_each_thing_and_renews_the_old_ones() {
        let tokens = OpenFileTokens::default();
        let life = OPENING_LIFE.as_secs();
        tokens.add(opening(4, life));
        tokens.add(opening(2, life + 100));
        assert_eq!(tokens.all().len(), 2);
        assert_eq!(tokens.due(life / 2 + 1), [opening(4, life)]);
        tokens.add(opening(4, 2 * life));
        assert_eq!(tokens.due(life / 2 + 1), []);
        tokens.add(opening(6, 3 * life));
        assert_eq!(tokens.all(), [opening(6, 3 * life)]);
        tokens.add(opening(4, 4 * life));
        assert_eq!(tokens.with(&tokens).all().len(), 4);
    }
}
