//! The identities of client machines: listing and enrolling them, and acting as one.

use crate::client::Client;
use crate::config::client_file::{ClientFile, MetaAddress};
use crate::config::options::Options;
use crate::meta::{MetaLink, expect_reply, unexpected};
use crate::transport::Peer;
use crate::transport::quic::Quic;
use quarry_common::error::{Code, Result};
use quarry_common::identity::{Identity, JoinToken, Role};
use quarry_common::ids::InodeId;
use quarry_common::net::Endpoint;
use quarry_common::wire::meta::account::{AccountOp, AccountReply};
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::join::{JoinOp, JoinReply};
use quarry_common::wire::meta::machines::{Machine, NOBODY};
use quarry_common::wire::meta::roles::Claim;
use quarry_common::wire::meta::{AdminOp, Caller, MetaBody, MetaReply};
use std::sync::Arc;
use std::time::{Instant, SystemTime};

impl Client {
    /// Returns the client machines: all of them for an admin, and only itself for a machine.
    #[doc(hidden)]
    pub async fn machines(&self) -> Result<Vec<Machine>> {
        let reply = self.account(AccountOp::Machines).await?;
        expect_reply!(reply, AccountReply::Machines(machines) => machines, "machines")
    }

    /// Returns the directories that are granted to any machine or superuser. A leader before release 0.6.0 names none.
    pub(crate) async fn granted_directories(&self) -> Result<Vec<InodeId>> {
        let reply = match self.account(AccountOp::GrantedDirectories).await {
            Err(error) if error.code == Code::NotSupported => return Ok(Vec::new()),
            reply => reply?,
        };
        expect_reply!(reply, AccountReply::GrantedDirectories(dirs) => dirs, "directories")
    }

    /// Returns the machine whose identity this client has, or `None` for a user.
    #[doc(hidden)]
    pub async fn own_machine(&self) -> Result<Option<Machine>> {
        let identity = self.file().identity()?;
        match self.machines().await {
            Ok(all) => Ok(all.into_iter().find(|one| one.name == identity.name().id())),
            Err(error) if matches!(error.code, Code::NotSupported | Code::NotPermitted) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Makes the requests of this connection that name no user claim the rights of any ordinary user.
    /// It is for a machine's mount, whose kernel checks the real one.
    #[doc(hidden)]
    pub fn act_for_any_user(&self) {
        self.context.shared.meta.default_caller.get_or_init(|| {
            let mut caller = Caller::ordinary(NOBODY);
            caller.add_claim(Claim::AnyUser);
            caller
        });
    }

    /// Creates a token that enrols the machine `name` within the next hour. Its earlier token stops working.
    #[doc(hidden)]
    pub async fn machine_token(&self, name: &str) -> Result<JoinToken> {
        let op = JoinOp::CreateMachineToken(name.to_owned());
        match self.admin(AdminOp::Join(op)).await? {
            AdminReply::Join(JoinReply::Token(text)) => text.parse(),
            _ => Err(unexpected("a join token")),
        }
    }

    /// Spends a machine's token, and returns its client file.
    #[doc(hidden)]
    pub async fn enrol_machine(token: &JoinToken) -> Result<ClientFile> {
        JoinToken::check(token.identity.credential(), Role::User, SystemTime::now())?;
        let cluster = token.identity.name().cluster;
        let file = |metaservers: Vec<_>, user: &str, identity| ClientFile {
            cluster,
            metaservers: Vec::from_iter(
                (metaservers.into_iter()).map(|(id, address)| MetaAddress { id, address }),
            ),
            identity,
            user: user.to_owned(),
        };
        let joining = file(token.metaservers.clone(), "", String::new());
        let transport = Quic::on_endpoint(&joining, Endpoint::client(token.identity.clone())?)?;
        let servers = token.metaservers.iter().cloned().map(Peer::from).collect();
        let meta = MetaLink::new(Arc::new(transport), servers);
        let claim = rand::random();
        let body = MetaBody::Admin(AdminOp::Join(JoinOp::RedeemForMachine { claim }));
        let deadline = Instant::now() + Options::default().meta_deadline;
        let MetaReply::Admin(AdminReply::Join(JoinReply::Enrolled(new))) =
            meta.call(None, body, deadline).await?
        else {
            return Err(unexpected("an identity"));
        };
        let name = Identity::from_pem(&new.identity)?.name().clone();
        Ok(file(new.metaservers, name.id(), new.identity))
    }
}
