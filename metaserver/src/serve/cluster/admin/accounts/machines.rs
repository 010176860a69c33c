//! Lists client machines, creates their tokens, and exchanges those for certificates.

use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use quarry_common::Result;
use quarry_common::identity::{JoinToken, PeerName, Role, USER_VALID};
use quarry_common::version::Feature;
use quarry_common::wire::meta::account::AccountChange;
use quarry_common::wire::meta::join::Enrolment;
use quarry_common::wire::meta::machines::{Machine, MachineChange};
use quarry_metaserver_state::cluster::accounts;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_store::blocking;
use std::time::SystemTime;

impl ClusterService {
    pub(super) fn visible_machines(&self, peer: &Peer) -> Result<Vec<Machine>> {
        if let Some(own) = accounts::machine(&*self.kv, peer.user()?)? {
            return Ok(vec![own]);
        }
        self.check_admin(peer)?;
        blocking(|| accounts::machines(&*self.kv))
    }

    pub(in crate::serve::cluster::admin) async fn machine_token(
        &self,
        peer: &Peer,
        name: &str,
    ) -> Result<JoinToken> {
        self.check_admin(peer)?;
        let role = Some(Role::User);
        let now = SystemTime::now();
        let token = JoinToken::create(&self.authority, self.voters(), role, now)?;
        let id = token.identity.name().id().to_owned();
        self.change_machine(name, MachineChange::SetToken(id))
            .await?;
        Ok(token)
    }

    pub(in crate::serve::cluster::admin) async fn enrol_machine(
        &self,
        peer: &Peer,
        claim: [u8; 16],
    ) -> Result<Enrolment> {
        let token = peer.name.id();
        let credential = peer.connection.peer_credential();
        let all = blocking(|| accounts::machines(&*self.kv))?;
        let has_token = |machine: &&Machine| {
            peer.name.role == Role::Join && machine.token.as_deref() == Some(token)
        };
        JoinToken::check(credential, Role::User, SystemTime::now())?;
        let machine = all.iter().find(has_token);
        let name = &machine.ok_or_else(accounts::unknown_token)?.name;
        // Issued first, so that a revocation either covers the certificate or refuses the token.
        let identity =
            self.issue_unrevoked(&PeerName::user(self.authority.cluster(), name)?, USER_VALID)?;
        self.record_certificate(identity.credential()).await?;
        let token = token.to_owned();
        self.change_machine(name, MachineChange::Redeem { token, claim })
            .await?;
        self.announce_copies().await;
        tracing::info!(from = %peer.connection.remote_address(), "enrolled machine {name}");
        Ok(Enrolment {
            identity: identity.to_pem().to_owned(),
            authority: None,
            metaservers: self.voters(),
            settings: Vec::new(),
        })
    }

    async fn change_machine(&self, name: &str, change: MachineChange) -> Result<()> {
        self.require(Feature::Machines, "a machine's identity")?;
        let name = name.to_owned();
        let command = accounts::Change::Request {
            request: rand::random(),
            by: String::new(),
            clock: self.clock.latest(),
            change: AccountChange::Machine { name, change },
        };
        let applied = self.propose(Default::default(), Action::Account(command));
        applied.await.map(drop)
    }
}
