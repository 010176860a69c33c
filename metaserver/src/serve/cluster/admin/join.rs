//! Creates join tokens, and exchanges them for the identities of new servers.

use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use quarry_common::config::values;
use quarry_common::identity::{JoinToken, PeerName, Role, SERVER_VALID};
use quarry_common::ids::Version;
use quarry_common::version::Feature;
use quarry_common::wire::meta::join::{Enrolment, JoinOp, JoinReply, NewServer};
use quarry_common::wire::meta::servers::ServerRole;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::join::{self, Change};
use quarry_metaserver_state::machine::command::Action;
use std::time::SystemTime;

impl ClusterService {
    pub(super) async fn join(&self, peer: &Peer, op: JoinOp) -> Result<JoinReply> {
        self.consensus.read_barrier().await?;
        self.require(Feature::JoinTokens, "a join token")?;
        match op {
            JoinOp::CreateToken(role) => {
                self.check_admin(peer)?;
                let role = role.map(Role::from);
                let token =
                    JoinToken::create(&self.authority, self.voters(), role, SystemTime::now())?;
                tracing::info!(token = token.identity.name().id(), by = %peer.name, "created a join token");
                Ok(JoinReply::Token(token.to_text()))
            }
            JoinOp::Redeem { claim, server } => {
                let enrolment = self.redeem(peer, claim, server).await?;
                Ok(JoinReply::Enrolled(Box::new(enrolment)))
            }
            JoinOp::CreateMachineToken(name) => {
                let token = self.machine_token(peer, &name).await?;
                Ok(JoinReply::Token(token.to_text()))
            }
            JoinOp::RedeemForMachine { claim } => {
                let enrolment = self.enrol_machine(peer, claim).await?;
                Ok(JoinReply::Enrolled(Box::new(enrolment)))
            }
        }
    }

    /// Everything that can refuse the server comes before the command that spends the token.
    async fn redeem(&self, peer: &Peer, claim: [u8; 16], server: NewServer) -> Result<Enrolment> {
        if peer.name.role != Role::Join {
            let text = format!("{} is not a join token", peer.name);
            return Err(Error::new(Code::WrongRole, text));
        }
        let (role, address) = match server {
            NewServer::Dataserver => (ServerRole::Dataserver, None),
            NewServer::Metaserver(address) => (ServerRole::Metaserver, Some(address)),
        };
        let token = peer.name.id();
        let now = SystemTime::now();
        JoinToken::check(peer.connection.peer_credential(), role.into(), now)?;
        let build = peer.connection.peer_build();
        build.check_level(format_args!("the new {role}"), self.level()?)?;
        let earlier = join::enrolled(&*self.kv, token, claim, role)?;
        if let Some(address) = &address {
            values::check_address("advertise", address)?;
            self.check_metaserver_address(address, earlier)?;
        }

        let change = Change::Redeem {
            token: token.to_owned(),
            claim,
            role,
            reserved: u32::try_from(self.settings.dataservers_wanted).unwrap_or(u32::MAX),
        };
        self.propose(Version::default(), Action::Join(change))
            .await?;
        let id = join::enrolled(&*self.kv, token, claim, role)?;
        let id = id.ok_or_else(|| Error::bug("a redeemed join token has no record"))?;
        let name = PeerName::new(self.authority.cluster(), role.into(), id.to_string())?;
        // A token must not bring back a server that was enrolled with it and then revoked.
        let revocations = quarry_metaserver_state::cluster::accounts::revocations(&*self.kv)?;
        if revocations.get(name.role, name.id()).is_some() {
            let text = format!("the join token was used for {role} {id}, which is revoked");
            return Err(Error::new(Code::NotPermitted, text));
        }
        let mut enrolment = Enrolment {
            identity: self
                .authority
                .issue(&name, SERVER_VALID, now)?
                .to_pem()
                .to_owned(),
            authority: None,
            metaservers: self.voters(),
            settings: Vec::new(),
        };
        if let Some(address) = address {
            self.consensus.add_member(id, address).await?;
            enrolment.authority = Some(self.authority.to_pem());
            enrolment.settings = self.shared_settings();
        }
        tracing::info!(token, from = %peer.connection.remote_address(), "enrolled {role} {id}");
        Ok(enrolment)
    }

    fn shared_settings(&self) -> Vec<(String, u64)> {
        let settings = &self.settings;
        let seconds = [
            ("doom_grace_seconds", settings.doom_grace),
            ("out_after_seconds", settings.out_after),
            ("session_lease_seconds", settings.session_lease),
            ("down_after_seconds", settings.down_after),
            ("flap_wait_seconds", settings.flap_wait),
        ];
        seconds
            .map(|(key, value)| (key.to_owned(), value.as_secs()))
            .into()
    }
}
