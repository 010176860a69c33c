//! Renews the user's certificate, and reports on the certificates of the cluster.

use crate::client::Client;
use crate::config::client_file::ClientFile;
use crate::config::origins;
use crate::meta::{MetaLink, expect_reply, unexpected};
use quarry_common::error::{Code, Error, Result};
use quarry_common::identity::renewal::{Issuer, RenewalStatus, Renewer};
use quarry_common::identity::{Credential, Identity};
use quarry_common::net::Endpoint;
use quarry_common::task;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::certificate::{CertificateOp, CertificateReply, Certificates};
use quarry_common::wire::meta::{AdminOp, MetaBody, MetaReply, admin::AdminReply};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// How long an attempt to renew may take, and so delay a command that has just connected.
const RENEW_WAIT: Duration = Duration::from_secs(5);

impl Client {
    /// Returns the dates of the certificates of all servers and users.
    ///
    /// # Errors
    /// `NotSupported` if the leader runs the first release; otherwise the same as [`Client::admin`].
    pub async fn certificates(&self) -> Result<Certificates> {
        let reply = self
            .admin(AdminOp::Certificate(CertificateOp::List))
            .await?;
        expect_reply!(reply, AdminReply::Certificate(CertificateReply::Certificates(all)) => all, "certificates")
    }

    /// Returns the dates of this client's certificate and what, if anything, prevents its renewal. `None` if the
    /// transport has no certificate.
    pub fn renewal_status(&self) -> Option<RenewalStatus> {
        origins::status(&self.file().identity().ok()?)
    }

    /// Returns [`Client::file`] with the newest certificate. A program that does not load its client file from a path
    /// should store this from time to time.
    pub fn renewed_file(&self) -> ClientFile {
        let mut file = self.file().clone();
        if let Ok(identity) = file.identity() {
            file.identity = origins::newest(identity).to_pem().to_owned();
        }
        file
    }

    /// Returns a warning if this client's certificate expires within 30 days and its renewal is late.
    pub(in crate::client) fn certificate_warning(&self) -> Option<String> {
        let status = self.renewal_status()?;
        let expires = status.validity.warning(Nanos::now())?;
        Some(format!(
            "your certificate {expires} and was not renewed: {}; an admin can also issue a new \
             client file ('quarry user renew {}')",
            status.obstacle?,
            self.file().user
        ))
    }
}

/// Gets renewals from the leader. It does not keep the connection alive.
struct Leader(Weak<MetaLink>);

impl Leader {
    async fn call(&self, op: AdminOp) -> Result<MetaReply> {
        let closed = || Error::new(Code::Disconnected, "the client was closed");
        let meta = self.0.upgrade().ok_or_else(closed)?;
        let deadline = Instant::now() + RENEW_WAIT;
        meta.call(None, MetaBody::Admin(op), deadline).await
    }
}

impl Issuer for Leader {
    async fn renew(&self, current: &Credential) -> Result<Option<String>> {
        let expires_at = current.not_after.into();
        let op = AdminOp::Certificate(CertificateOp::Renew { expires_at });
        match self.call(op).await? {
            MetaReply::Admin(AdminReply::Certificate(CertificateReply::Renewed(pem))) => {
                Ok(Some(pem))
            }
            MetaReply::Admin(AdminReply::Certificate(CertificateReply::NotDue)) => Ok(None),
            _ => Err(unexpected("a renewed certificate")),
        }
    }

    /// The session and its locks belong to the key, so it is kept until the cluster refuses it.
    async fn keeps_key(&self) -> bool {
        let refused = self.call(AdminOp::Settings).await.err();
        !refused.is_some_and(|error| matches!(error.code, Code::WrongRole | Code::Configuration))
    }
}

/// The renewal of one client's certificate.
pub(in crate::client) struct Renewal {
    /// The identity in the [`ClientFile`] that the client was created from.
    first: Identity,
    renewer: Renewer<Leader>,
}

impl Renewal {
    /// Prepares renewal before the first request. A program may have loaded `file` long ago, so a newer certificate on
    /// disk takes its place.
    pub(in crate::client) async fn new(
        endpoint: Endpoint,
        file: &ClientFile,
        meta: &Arc<MetaLink>,
    ) -> Result<Renewal> {
        let first = Identity::from_pem(&file.identity)?;
        let leader = Leader(Arc::downgrade(meta));
        let mut renewer = Renewer::new(endpoint, origins::files(&first), leader);
        renewer.check_files().await;
        Ok(Renewal { first, renewer })
    }

    /// Renews the certificate now if it is due, because a short command would not wait for a background task. Then
    /// starts that task, which ends with the connection.
    pub(in crate::client) async fn start(self, meta: &MetaLink) {
        let Renewal { first, mut renewer } = self;
        let publish = move |renewer: &Renewer<Leader>| {
            origins::update(&first, &renewer.identity(), renewer.status());
        };
        renewer.renew_if_due().await;
        publish(&renewer);
        let mut epochs = meta.newest_epoch();
        let closed = async move { while epochs.changed().await.is_ok() {} };
        task::spawn(async move {
            tokio::select! {
                () = closed => {}
                () = Box::pin(renewer.run_with(publish)) => {}
            }
        });
    }
}
