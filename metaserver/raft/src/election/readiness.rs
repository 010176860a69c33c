//! Decides whether a member takes part in its group, for `/readyz`.

use crate::{Consensus, Raft};

impl Raft {
    /// Checks that this metaserver leads, or votes and hears a leader.
    ///
    /// # Errors
    /// The reason.
    #[doc(hidden)]
    pub fn check_ready(&self) -> Result<(), String> {
        if self.is_leader() {
            return Ok(());
        }
        if self.is_rebuilding() {
            return Err("it is catching up with the other metaservers".to_owned());
        }
        if self.leader().is_none() || self.timer.is_leader_silent() {
            let obstacle = self.election_obstacle();
            return Err(obstacle.unwrap_or_else(|| "it hears no leader".to_owned()));
        }
        let members = self.members();
        match members.iter().find(|member| member.id == self.server) {
            Some(member) if member.votes => Ok(()),
            Some(_) => Err("it does not vote until it has caught up".to_owned()),
            None => Err("it is not a member of the Raft group".to_owned()),
        }
    }
}
