//! Reports the encryption of the servers' directories.

use crate::serve::cluster::ClusterService;
use quarry_common::encryption::Encryption;
use quarry_common::wire::meta::account::Switch;
use quarry_common::wire::meta::servers::ServerRole;
use quarry_common::wire::meta::workers::{EncryptionStatus, ServerDirectory};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::accounts;

impl ClusterService {
    pub(in crate::serve::cluster) fn encryption(&self) -> Result<EncryptionStatus> {
        let map = self.map();
        let members = self.consensus.members();
        let metaservers = members
            .iter()
            .map(|member| (ServerRole::Metaserver, member.id));
        let dataservers = map
            .topology
            .servers
            .keys()
            .map(|id| (ServerRole::Dataserver, *id));
        let mut status = EncryptionStatus {
            is_required: accounts::is_on(&*self.kv, Switch::RequireEncryption)?,
            ..EncryptionStatus::default()
        };
        for (role, server) in metaservers.chain(dataservers) {
            let describe = |(path, encryption)| ServerDirectory {
                role,
                server,
                path,
                encryption,
            };
            match self.directories_of((role, server)) {
                Some(all) => status.directories.extend(all.into_iter().map(describe)),
                None => status.unknown.push((role, server)),
            }
        }
        Ok(status)
    }

    /// Refuses to require encryption while a server would lose a directory by that at its next start.
    pub(super) fn check_all_encrypted(&self) -> Result<()> {
        let status = self.encryption()?;
        let plain = status
            .directories
            .iter()
            .find(|one| one.encryption == Encryption::None);
        let text = match (plain, status.unknown.first()) {
            (Some(plain), _) => format!(
                "{plain} is not encrypted: replace it first; 'quarry doctor' lists all such directories"
            ),
            (None, Some((role, id))) => format!(
                "{role} {id} has not reported its directories: start or remove it, and try again"
            ),
            (None, None) => return Ok(()),
        };
        Err(Error::new(Code::Invalid, text))
    }
}
