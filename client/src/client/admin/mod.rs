//! Administration: cluster status, placement groups, users and metaserver membership.

mod accounts;
mod balance;
pub mod clients;
mod convert;
mod dashboard;
mod faults;
mod keys;
mod leadership;
mod machines;
mod pools;
mod read_encryption;
mod recovery;
mod retirement;
mod scrub;
mod shards;
mod split;
mod status;
mod upgrade;
mod workers;

use crate::client::Client;
use crate::config::client_file::{ClientFile, MetaAddress};
use crate::meta::{expect_reply, unexpected};
use quarry_common::error::{Code, Error, Result};
use quarry_common::identity::JoinToken;
use quarry_common::ids::{Gid, PgId, PoolId, ServerId, Uid};
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::join::{JoinOp, JoinReply};
use quarry_common::wire::meta::machines::NOBODY;
use quarry_common::wire::meta::servers::{ServerRole, Servers};
use quarry_common::wire::meta::{
    AdminOp, MetaserverStatus, NewMetaserver, PgStatus, Settings, User,
};

impl Client {
    /// Returns the cluster's current warnings, each with the action that resolves it.
    ///
    /// # Errors
    /// Same as [`Client::admin`].
    pub async fn warnings(&self) -> Result<Vec<String>> {
        match self.admin(AdminOp::Warnings).await? {
            AdminReply::Warnings(mut warnings) => {
                warnings.extend(self.certificate_warning());
                Ok(warnings)
            }
            _ => Err(unexpected("the warnings")),
        }
    }

    /// Returns the feature level, and the version, certificate and clock of every server.
    ///
    /// # Errors
    /// `NotSupported` if the leader runs the first release; otherwise the same as [`Client::admin`].
    pub async fn servers(&self) -> Result<Servers> {
        let reply = self.admin(AdminOp::Servers).await?;
        expect_reply!(reply, AdminReply::Servers(servers) => servers, "the servers")
    }

    /// Returns the settings that the leader uses.
    ///
    /// # Errors
    /// Same as [`Client::admin`].
    pub async fn settings(&self) -> Result<Settings> {
        let reply = self.admin(AdminOp::Settings).await?;
        expect_reply!(reply, AdminReply::Settings(settings) => settings, "the settings")
    }

    /// Returns the status of up to 4,096 placement groups of a pool, starting at `from`.
    ///
    /// # Errors
    /// `NotFound` if the pool does not exist.
    pub async fn pgs(&self, pool: PoolId, from: PgId) -> Result<Vec<PgStatus>> {
        let reply = self.admin(AdminOp::Pgs { pool, from }).await?;
        expect_reply!(reply, AdminReply::Pgs(pgs) => pgs, "placement groups")
    }

    /// Returns the status of all placement groups of a pool.
    ///
    /// # Errors
    /// `NotFound` if the pool does not exist.
    pub async fn all_pgs(&self, pool: PoolId) -> Result<Vec<PgStatus>> {
        let mut all: Vec<PgStatus> = Vec::new();
        loop {
            let from = all.last().map_or(PgId(0), |last| PgId(last.pg.0 + 1));
            let page = self.pgs(pool, from).await?;
            let pg_count = self.map().pool(pool).map_or(0, |pool| pool.pg_count);
            // The cached map may be from before a split, so a full page is never taken for the last.
            let is_full = page.len() == quarry_common::limits::PAGE_ENTRIES_MAX;
            let done = page.is_empty();
            all.extend(page);
            let last = all.last().map_or(0, |last| last.pg.0 + 1);
            if done || (last >= pg_count && !is_full) {
                return Ok(all);
            }
        }
    }

    /// Adds a user and returns the user's client file.
    ///
    /// # Errors
    /// `Exists` if the user exists; `NotPermitted` unless the caller is an administrator.
    pub async fn add_user(&self, user: User) -> Result<ClientFile> {
        let name = user.name.clone();
        self.issued(AdminOp::AddUser(user), name).await
    }

    /// Issues a new client file for an existing user. Earlier client files stay valid until they expire.
    ///
    /// # Errors
    /// `NotFound` if the user does not exist; `NotPermitted` unless the caller is an administrator.
    pub async fn renew_user(&self, name: &str) -> Result<ClientFile> {
        let name = name.to_owned();
        self.issued(AdminOp::RenewUser(name.clone()), name).await
    }

    async fn issued(&self, op: AdminOp, user: String) -> Result<ClientFile> {
        match self.admin(op).await? {
            AdminReply::Identity { pem, metaservers } => Ok(ClientFile {
                cluster: self.file().cluster,
                metaservers: metaservers
                    .into_iter()
                    .map(|(id, address)| MetaAddress { id, address })
                    .collect(),
                identity: pem,
                user,
            }),
            _ => Err(unexpected("an identity")),
        }
    }

    /// Registers a new metaserver at `address`, and returns the information needed to start it.
    ///
    /// # Errors
    /// `Exists` if a metaserver already has that address; `NotPermitted` unless the caller is an administrator.
    pub async fn add_metaserver(&self, address: String) -> Result<NewMetaserver> {
        let reply = self.admin(AdminOp::AddMetaserver(address)).await?;
        expect_reply!(reply, AdminReply::NewMetaserver(new) => *new, "a new metaserver")
    }

    /// Creates a token that enrols one server of `role`, or of either role, within the next hour.
    ///
    /// # Errors
    /// `NotPermitted` unless the caller is an administrator; `NotSupported` below feature level 2.
    pub async fn join_token(&self, role: Option<ServerRole>) -> Result<JoinToken> {
        match self.admin(AdminOp::Join(JoinOp::CreateToken(role))).await? {
            AdminReply::Join(JoinReply::Token(text)) => text.parse(),
            _ => Err(unexpected("a join token")),
        }
    }

    /// Removes a metaserver from the cluster.
    ///
    /// # Errors
    /// `NotFound` if there is no such metaserver; `NotPermitted` unless the caller is an administrator; `Busy` if the
    /// remaining metaservers would have no quorum, or another membership change is in progress.
    pub async fn remove_metaserver(&self, id: ServerId) -> Result<()> {
        if !self.metaservers().await?.iter().any(|there| there.id == id) {
            let text = format!(
                "metaserver {id} does not exist: 'quarry metaserver status' lists the metaservers"
            );
            return Err(Error::new(Code::NotFound, text));
        }
        match self.admin(AdminOp::RemoveMetaserver(id)).await {
            Ok(AdminReply::Done) => Ok(()),
            Ok(_) => Err(unexpected("confirmation of the removal")),
            // A leader that removes itself may stop before it replies. The retry then reaches a leader that no longer
            // knows it.
            Err(error) if error.code == Code::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns all metaservers with their replication progress.
    ///
    /// # Errors
    /// Same as [`Client::admin`].
    pub async fn metaservers(&self) -> Result<Vec<MetaserverStatus>> {
        let reply = self.admin(AdminOp::Metaservers).await?;
        expect_reply!(reply, AdminReply::Metaservers(metaservers) => metaservers, "metaservers")
    }

    /// Returns all users.
    ///
    /// # Errors
    /// Same as [`Client::admin`].
    pub async fn users(&self) -> Result<Vec<User>> {
        Ok(self.accounts().await?.users)
    }

    async fn users_in_one_reply(&self) -> Result<Vec<User>> {
        let reply = self.admin(AdminOp::Users).await?;
        expect_reply!(reply, AdminReply::Users(users) => users, "users")
    }

    /// Returns the user named in this client's certificate. For a client machine, that is its root.
    ///
    /// # Errors
    /// `AccessDenied` if the cluster does not know the user; otherwise the same as [`Client::admin`].
    pub async fn user(&self) -> Result<User> {
        let identity = self.file().identity()?;
        let name = identity.name().id();
        let users = self.users().await?;
        let own = users.into_iter().find(|user| user.name == name);
        if own.is_none()
            && let Some(machine) = self.own_machine().await?
        {
            let (uid, gid) = if machine.grant.root { (Uid(0), Gid(0)) } else { NOBODY };
            let name = machine.name;
            let gids = vec![gid];
            let admin = false;
            return Ok(User {
                name,
                uid,
                gids,
                admin,
            });
        }
        own.ok_or_else(|| {
            let text = format!(
                "user '{name}' does not exist in this cluster: an admin can add it with 'quarry user add {name}'"
            );
            Error::new(Code::AccessDenied, text)
        })
    }
}
