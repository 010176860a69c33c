//! `quarry cert status`: lists the certificates in the client file and those that the leader knows.

use crate::context::Context;
use crate::output::format::{local, rfc3339};
use crate::output::table::Table;
use crate::parse::path::json_object;
use anyhow::Result;
use quarry_admin::no_leader::require_quorum;
use quarry_client::{Client, ClientFile, Options};
use quarry_common::identity::renewal::RenewalStatus;
use quarry_common::identity::{Stage, Validity};
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::certificate::{Certificates, Known};
use serde_json::{Value, json};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// Everything that the command prints.
struct Report {
    /// The leader's clock, or else this machine's.
    now: Nanos,
    path: PathBuf,
    user: String,
    own: RenewalStatus,
    authority: Validity,
    /// `None` if the cluster could not be asked.
    cluster: Option<Certificates>,
}

/// Runs the command.
///
/// # Errors
/// There is no usable client file, or the cluster cannot be asked. In the second case the local part is still printed.
pub async fn run(context: &Context) -> Result<()> {
    let (path, file) = ClientFile::find(context.cluster.as_deref())?;
    let identity = file.identity()?;
    let mut report = Report {
        now: Nanos::now(),
        path: path.clone(),
        user: identity.name().id().to_owned(),
        own: RenewalStatus {
            validity: identity.credential().validity(),
            obstacle: None,
        },
        authority: Validity::until(identity.authority_expires_at()?.into()),
        cluster: None,
    };
    let ask = async |client: &Client| {
        // Connecting may have renewed the certificate.
        if let Some(own) = client.renewal_status() {
            report.own = own;
        }
        let cluster = client.certificates().await?;
        report.now = cluster.now;
        report.cluster = Some(cluster);
        Ok(())
    };
    let asking = context.with_client_of((path, file.clone()), Options::default(), ask);
    let asked = require_quorum(&file, Box::pin(asking)).await;
    if context.json {
        context.print_json(&report.json())?
    } else {
        context.print(&report.text())?
    }
    asked
}

impl Report {
    /// The value of `state` in `--json` output, which is a stable interface.
    fn state(&self, certificate: Known) -> &'static str {
        match certificate {
            Known::Nothing => "unknown",
            Known::Revoked => "revoked",
            Known::Dates(validity) => match validity.stage(self.now) {
                Stage::Valid => "valid",
                Stage::Due => "due",
                Stage::Expiring => "expiring",
                Stage::Expired => "expired",
            },
        }
    }

    fn row(&self, holder: String, certificate: Known, note: &str) -> Vec<String> {
        let state = self.state(certificate);
        let Known::Dates(validity) = certificate else {
            return vec![holder, "-".into(), "-".into(), format!("{state}{note}")];
        };
        let left = validity.describe(self.now);
        let state = match validity.stage(self.now) {
            Stage::Valid => left,
            Stage::Due => format!("{left}, due for renewal"),
            Stage::Expiring => format!("{left}, not renewed"),
            Stage::Expired => left.replace("expired", "EXPIRED"),
        };
        let (expires, renews) = (local(validity.expires_at), local(validity.renews_at));
        vec![holder, expires, renews, format!("{state}{note}")]
    }

    fn text(&self) -> String {
        let mut table = Table::new(&["certificate", "expires", "renews", "state"], &[]);
        let expires = self.authority.expires_at;
        let left = self.authority.describe(self.now);
        table.row(vec!["authority".into(), local(expires), "-".into(), left]);
        for server in self.cluster.iter().flat_map(|cluster| &cluster.servers) {
            let note = if server.responds { "" } else { " (not responding)" };
            let holder = format!("{} {}", server.role, server.id);
            table.row(self.row(holder, server.certificate, note));
        }
        for user in self.cluster.iter().flat_map(|cluster| &cluster.users) {
            table.row(self.row(format!("user {}", user.name), user.certificate, ""));
        }
        let own = Known::Dates(self.own.validity);
        table.row(self.row(format!("yours ({})", self.user), own, ""));
        let mut text = format!(
            "{}\nyour client file is {}\n",
            table.text(),
            self.path.display()
        );
        if let Some(obstacle) = &self.own.obstacle {
            text += &format!("its certificate was not renewed: {obstacle}\n");
        }
        if self
            .cluster
            .as_ref()
            .is_some_and(|cluster| cluster.level < FeatureLevel::V2)
        {
            text += "users' certificates are recorded and renewed only after 'quarry upgrade finalize'\n";
        }
        text
    }

    /// Adds the dates and the state of a certificate to `fields`.
    fn entry(&self, certificate: Known, mut fields: Value) -> Value {
        let validity = match certificate {
            Known::Dates(validity) => Some(validity),
            Known::Nothing | Known::Revoked => None,
        };
        fields["expires_at"] = validity.map(|dates| rfc3339(dates.expires_at)).into();
        fields["renews_at"] = validity.map(|dates| rfc3339(dates.renews_at)).into();
        fields["state"] = self.state(certificate).into();
        fields
    }

    fn json(&self) -> Value {
        let servers = self.cluster.as_ref().map(|cluster| {
            let entries = cluster.servers.iter().map(|server| {
                let role = server.role.to_string();
                let fields = json!({ "role": role, "id": server.id, "responds": server.responds });
                self.entry(server.certificate, fields)
            });
            entries.collect::<Value>()
        });
        let users = self.cluster.as_ref().map(|cluster| {
            let users = cluster.users.iter();
            let entries =
                users.map(|user| self.entry(user.certificate, json!({ "name": user.name })));
            entries.collect::<Value>()
        });
        let mut authority = self.entry(Known::Dates(self.authority), json!({}));
        authority["renews_at"] = Value::Null;
        let own = json!({ "user": self.user, "problem": self.own.obstacle });
        let own = json_object(&[("file", self.path.as_os_str().as_bytes())], own);
        json!({
            "now": rfc3339(self.now),
            "authority": authority,
            "servers": servers,
            "users": users,
            "own": self.entry(Known::Dates(self.own.validity), own),
        })
    }
}
