//! Handles requests to open, renew and close sessions.

use super::caller::Peer;
use super::clients::locks_of;
use super::holders::Contact;
use crate::serve::ShardService;
use quarry_common::identity::Role;
use quarry_common::ids::{SessionId, Version};
use quarry_common::limits::OPEN_INODES_MAX;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::{MetaReply, Renewal};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_raft::not_leader;
use quarry_metaserver_state::cluster::accounts;
use quarry_metaserver_state::engine::callers;
use quarry_metaserver_state::format::reply::Reply;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::sessions::session;
use quarry_metaserver_store::blocking;
use std::collections::HashMap;
use std::time::Instant;

impl ShardService {
    /// Checks that the peer has the certificate that opened the session. An unknown session passes, because the state
    /// machine decides whether it was lost.
    pub(super) fn check_session(&self, peer: &Peer, session: SessionId) -> Result<()> {
        if self.leases().is_of(session, peer.certificate) {
            return Ok(());
        }
        let certificate = match callers::find(&*self.kv, session)? {
            Some(record) => Some(record.certificate),
            None => session::lost_certificate(&*self.kv, session)?,
        };
        match certificate {
            Some(certificate) if certificate != peer.certificate => {
                let text = format!("session {session} belongs to another client");
                Err(Error::new(Code::SessionLost, text))
            }
            _ => Ok(()),
        }
    }

    pub(super) async fn open_session(&self, peer: &Peer) -> Result<MetaReply> {
        self.caller(peer, None, &[])?;
        let user = peer.user()?.to_owned();
        let action = Action::OpenSession {
            user,
            certificate: peer.certificate,
        };
        let level = self.level()?;
        {
            let mut leases = self.leases();
            if let Err(refusal) = leases.begin_opening_at(peer.certificate, level) {
                return Err(leases.handle_refused(peer.certificate, refusal, Instant::now()));
            }
        }
        let reply = self.propose(Version::default(), action).await;
        if !matches!(reply, Ok(Reply::Session(_))) {
            self.leases().handle_not_opened(peer.certificate);
        }
        match reply? {
            Reply::Session(session) => {
                self.leases()
                    .handle_opened(session, peer.certificate, Instant::now());
                self.note_contact(peer, session, Contact::Renewal);
                Ok(MetaReply::Session {
                    session,
                    lease_ms: self.settings.session_lease.as_millis() as u32,
                })
            }
            other => Err(Error::bug(format!(
                "unexpected reply to opening a session: {other:?}"
            ))),
        }
    }

    pub(super) async fn renew_session(&self, peer: &Peer, renewal: Renewal) -> Result<MetaReply> {
        let Renewal {
            session,
            open,
            marks,
            open_chunks,
        } = renewal;
        if open.len() > OPEN_INODES_MAX {
            let text = format!(
                "the session has {} open files, the limit is {OPEN_INODES_MAX}: close some",
                open.len()
            );
            return Err(Error::new(Code::TooBig, text));
        }
        // Before any wait, so that the renewals of two processes count in the order of their arrival.
        self.note_contact(peer, session, Contact::Renewal);
        // A partitioned leader must not confirm a lease, because its successor may already have ended the session.
        self.consensus.read_barrier().await?;
        self.check_session(peer, session)?;
        let announced = self.leases().handle_renewal(session, open, Instant::now());
        // Too many open files must not hold back the marks, or the session would run out of chunk id ranges.
        let renewed = !matches!(announced, Ok(false));
        if !renewed && callers::find(&*self.kv, session)?.is_some() {
            // The session is about to end, or a loss of leadership has cleared the leases. The client retries.
            return Err(not_leader(None));
        }
        if !renewed {
            let text =
                format!("session {session} has ended: its uncommitted data must be written again");
            return Err(Error::new(Code::SessionLost, text));
        }
        self.handle_renewed(peer, session)?;
        if !marks.is_empty() {
            self.propose(
                Version::default(),
                Action::Mark {
                    session,
                    marks,
                    open_chunks,
                },
            )
            .await?;
        }
        announced.map(|_| MetaReply::Renewed)
    }

    pub(super) async fn close_session(&self, peer: &Peer, session: SessionId) -> Result<MetaReply> {
        self.check_session(peer, session)?;
        self.propose(
            Version::default(),
            Action::EndSession {
                session,
                lost: false,
            },
        )
        .await?;
        self.handle_ended(session)?;
        Ok(MetaReply::Renewed)
    }

    pub(super) async fn inherit_session(
        &self,
        peer: &Peer,
        from: SessionId,
        to: SessionId,
    ) -> Result<MetaReply> {
        self.check_session(peer, from)?;
        self.check_session(peer, to)?;
        if self.level()? < FeatureLevel::V5 {
            let text =
                "locks survive a crash only at feature level 5: run 'quarry upgrade finalize'";
            return Err(Error::new(Code::NotSupported, text));
        }
        let has_moved = match self
            .propose(Version::default(), Action::InheritSession { from, to })
            .await
        {
            Err(error) if error.code == Code::SessionLost => false,
            moved => moved.and_then(|_| self.handle_ended(from)).map(|()| true)?,
        };
        self.handle_renewed(peer, to)?;
        let locks = blocking(|| locks_of(&*self.kv.view(), to, &mut HashMap::new()))?;
        // An earlier attempt of this request may have moved them.
        Ok(MetaReply::Inherited(
            (has_moved || !locks.is_empty()).then_some(locks),
        ))
    }

    /// Ends the sessions that a user opened before the latest revocation, which releases their locks and uncommitted
    /// chunks. If this is interrupted, their leases expire instead.
    pub(in crate::serve) async fn end_revoked_sessions(&self, name: &str) -> Result<()> {
        let revoked_at = accounts::last_revoked(&*self.kv, Role::User, name)?;
        let mut sessions = blocking(|| session::all(&*self.kv))?;
        sessions.retain(|(_, record)| record.user == name && Some(record.opened) < revoked_at);
        for (session, _) in sessions {
            let end = Action::EndSession {
                session,
                lost: true,
            };
            self.propose(Default::default(), end).await?;
            self.handle_ended(session)?;
        }
        Ok(())
    }
}
