//! `quarry cert issue`: signs a certificate for a new key with the CA's key, and writes the identity or client file.

use super::addresses::ServerFile;
use crate::context::Context;
use crate::error::UsageError;
use crate::output::format::{local, rfc3339};
use crate::parse::path::json_object;
use crate::parse::value;
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use quarry_client::{ClientFile, MetaAddress};
use quarry_common::config::values;
use quarry_common::duration::CalendarDuration;
use quarry_common::identity::renewal::{FileFormat, IdentityFile};
use quarry_common::identity::{Authority, Identity, PeerName, Role, SERVER_VALID, USER_VALID};
use quarry_common::ids::{ClusterId, ServerId};
use quarry_common::time::Nanos;
use quarry_common::{durable, input_file};
use serde_json::json;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// The longest validity, which is that of the CA.
const VALID_MAX: Duration = Duration::from_secs(30 * 366 * 24 * 3600);

/// Flags of `quarry cert issue`.
#[derive(Debug, clap::Args)]
pub struct Issue {
    /// File with the certificate and private key of the cluster's CA
    #[arg(long, value_name = "FILE", required_unless_present = "config")]
    authority: Option<PathBuf>,
    /// A metaserver's configuration file, which names the CA's file and the metaservers
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Issue the identity of this metaserver
    #[arg(long, value_name = "ID", group = "holder")]
    metaserver: Option<u32>,
    /// Issue the identity of this dataserver
    #[arg(long, value_name = "ID", group = "holder")]
    dataserver: Option<u32>,
    /// Issue a client file for this user, who must exist in the cluster
    #[arg(long, value_name = "NAME", group = "holder")]
    user: Option<String>,
    /// File to create or update; an existing one also selects the server or user [default: standard
    /// output]
    #[arg(long, value_name = "FILE", value_parser = crate::parse::local::parser())]
    out: Option<PathBuf>,
    /// Lifetime of the certificate and of each renewal, such as 12h, 30d or 2y [default: 90d for
    /// servers, 365d for users]
    #[arg(long, value_name = "DURATION", value_parser = lifetime)]
    valid: Option<Duration>,
    /// Metaservers to list in a new client file, separated by commas [default: those in the
    /// configuration next to the CA's file, or in your client file]
    #[arg(long, value_name = "ID=HOST:PORT", value_delimiter = ',', value_parser = meta_address)]
    metaservers: Vec<MetaAddress>,
    /// Outrank a revocation of this time, if it is ahead of this machine's clock
    #[arg(long, value_name = "TIME", value_parser = timestamp)]
    issued_after: Option<Nanos>,
}

/// The current contents of the output file.
enum Existing {
    Nothing,
    Server(Identity),
    Client(ClientFile),
}

impl Existing {
    fn at(path: &Path) -> Result<Existing> {
        let shown = path.display();
        let text = match input_file::read(path) {
            Ok(file) => file.text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            Err(error) => bail!("cannot use {shown} ({error}): choose another file with --out"),
        };
        if text.trim().is_empty() {
            return Ok(Existing::Nothing);
        }
        let client = ClientFile::parse(&text).map(Existing::Client);
        let found = client.or_else(|_| Identity::from_pem(&text).map(Existing::Server));
        found.map_err(|_| {
            anyhow!(
                "{shown} is neither an identity nor a client file, so it was left as it is: remove \
                 it, or choose another file with --out"
            )
        })
    }

    /// The holder of the file, and when its certificate was issued.
    fn holder(&self) -> Result<Option<(PeerName, Option<Nanos>)>> {
        let of =
            |identity: &Identity| (identity.name().clone(), Some(identity.credential().issued));
        Ok(match self {
            Existing::Nothing => None,
            Existing::Server(identity) => Some(of(identity)),
            Existing::Client(file) => Some(match file.identity() {
                Ok(identity) => of(&identity),
                Err(_) => (PeerName::user(file.cluster, &file.user)?, None),
            }),
        })
    }
}

impl Issue {
    /// Runs the command.
    ///
    /// # Errors
    /// The CA's file is unusable, or the output file belongs to someone else or cannot be written.
    pub fn run(self, context: &Context) -> Result<()> {
        let (authority, config) = self.load_authority()?;
        let existing = self
            .out
            .as_deref()
            .map_or(Ok(Existing::Nothing), Existing::at)?;
        let (holder, old_issued) = existing.holder()?.unzip();
        let name = self.name(authority.cluster(), holder)?;
        let is_new_client = name.role == Role::User && matches!(existing, Existing::Nothing);
        if !self.metaservers.is_empty() && !is_new_client {
            let text = "--metaservers applies only to a new client file: an existing one keeps its addresses";
            return Err(UsageError::new(text).into());
        }
        let valid = self.valid.unwrap_or(match name.role {
            Role::User => USER_VALID,
            _ => SERVER_VALID,
        });
        // A running process adopts only an identity that was issued after its own.
        let after = self.issued_after.max(old_issued.flatten());
        let identity = authority.issue_after(&name, valid, SystemTime::now(), after)?;
        let text = if is_new_client {
            self.client_file(context, &identity, config.as_ref())?
                .to_toml()
        } else {
            identity.to_pem().to_owned()
        };
        match (&self.out, existing) {
            (None, _) => {}
            (Some(out), Existing::Nothing) => {
                create(out, &text).with_context(|| format!("cannot write {}", out.display()))?;
            }
            (Some(out), Existing::Server(_)) => {
                IdentityFile::new(out, FileFormat::PEM).replace(&identity)?;
            }
            (Some(out), Existing::Client(_)) => {
                ClientFile::identity_file(out).replace(&identity)?
            }
        }
        self.report(context, &identity, &text)
    }

    /// Loads the CA, and the configuration that was given or lies next to it.
    fn load_authority(&self) -> Result<(Authority, Option<ServerFile>)> {
        let config = self.config.as_deref().map(ServerFile::read).transpose()?;
        let configured = config.as_ref().and_then(ServerFile::authority);
        let path = self.authority.clone().or(configured).ok_or_else(|| {
            UsageError::new(
                "the file given with --config has no key 'authority': use a metaserver's \
                 configuration, or --authority FILE",
            )
        })?;
        let config = config.or_else(|| ServerFile::beside(&path));
        Ok((Authority::load(&path)?, config))
    }

    /// The name to certify, which must be that of the output file's `holder` if there is one.
    fn name(&self, cluster: ClusterId, holder: Option<PeerName>) -> Result<PeerName> {
        let named = match (self.metaserver, self.dataserver, &self.user) {
            (Some(id), _, _) => Some(PeerName::metaserver(cluster, ServerId(id))),
            (_, Some(id), _) => Some(PeerName::dataserver(cluster, ServerId(id))),
            (_, _, Some(user)) => {
                Some(PeerName::user(cluster, user).map_err(|error| UsageError::new(error.text))?)
            }
            (None, None, None) => None,
        };
        let (Some(holder), Some(out)) = (holder, &self.out) else {
            let text = "specify --metaserver ID, --dataserver ID or --user NAME, or an existing file with --out";
            return named.ok_or_else(|| UsageError::new(text).into());
        };
        ensure!(
            holder.cluster == cluster,
            "{} belongs to cluster {}, but the CA to cluster {cluster}: use that cluster's CA, or \
             choose another file with --out",
            out.display(),
            holder.cluster
        );
        if let Some(named) = named.filter(|named| *named != holder) {
            bail!(
                "{} belongs to {} {}, not to {} {}: choose another file with --out",
                out.display(),
                holder.role,
                holder.id(),
                named.role,
                named.id()
            );
        }
        Ok(holder)
    }

    fn client_file(
        &self,
        context: &Context,
        identity: &Identity,
        config: Option<&ServerFile>,
    ) -> Result<ClientFile> {
        let cluster = identity.name().cluster;
        let mut metaservers = self.metaservers.clone();
        if let (true, Some(config)) = (metaservers.is_empty(), config) {
            metaservers = config.metaservers(cluster);
        }
        if metaservers.is_empty()
            && let Ok((_, own)) = ClientFile::find(context.cluster.as_deref())
            && own.cluster == cluster
        {
            metaservers = own.metaservers;
        }
        if metaservers.is_empty() {
            let text = "a client file needs the metaservers' addresses: add --config with a \
                        metaserver's configuration file, or --metaservers ID=HOST:PORT";
            return Err(UsageError::new(text).into());
        }
        values::check_metaservers(metaservers.iter().map(|one| (one.id, one.address.as_str())))?;
        Ok(ClientFile {
            cluster,
            metaservers,
            identity: identity.to_pem().to_owned(),
            user: identity.name().id().to_owned(),
        })
    }

    /// Prints a summary, or the file's `text` if there is no output file.
    fn report(&self, context: &Context, identity: &Identity, text: &str) -> Result<()> {
        let name = identity.name();
        let validity = identity.credential().validity();
        let mut fields = json!({
            "cluster": name.cluster.to_string(),
            "role": name.role.as_str(),
            "id": name.id(),
            "expires_at": rfc3339(validity.expires_at),
            "renews_at": rfc3339(validity.renews_at),
        });
        match (&self.out, context.json) {
            (None, false) => context.print(text),
            (None, true) => {
                fields["contents"] = text.into();
                context.print_json(&fields)
            }
            (Some(out), true) => context.print_json(&json_object(
                &[("file", out.as_os_str().as_bytes())],
                fields,
            )),
            (Some(out), false) => context.print(&format!(
                "issued a certificate for {} {}, valid until {}, and wrote it to {}\n",
                name.role,
                name.id(),
                local(validity.expires_at),
                out.display()
            )),
        }
    }
}

/// Writes a new file with mode 0600, and its missing parent directories.
pub(super) fn create(path: &Path, text: &str) -> std::io::Result<()> {
    if let Some(folder) = path
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty())
    {
        durable::create_directory(folder)?;
    }
    durable::replace_private(path, text.as_bytes())
}

fn lifetime(typed: &str) -> Result<Duration, String> {
    let now = jiff::Timestamp::now().to_zoned_datetime(jiff::tz::TimeZone::UTC);
    let end = value::noted(CalendarDuration::parse(typed)?).after(&now);
    let length = end.map(|end| end.duration_since(now.timestamp()));
    let length = length.and_then(|length| u64::try_from(length.as_secs()).ok());
    let length = length.map(Duration::from_secs);
    let length = length.filter(|length| !length.is_zero() && *length <= VALID_MAX);
    length.ok_or_else(|| "expected a duration of up to 30 years, such as 12h, 30d or 2y".to_owned())
}

fn meta_address(typed: &str) -> Result<MetaAddress, String> {
    let parts = typed.split_once('=');
    let parts = parts.and_then(|(id, address)| Some((id.trim().parse().ok()?, address.trim())));
    let (id, address) = parts.ok_or("expected ID=HOST:PORT, such as 1=host:7410")?;
    values::check_address("the address", address).map_err(|error| error.text)?;
    Ok(MetaAddress {
        id: ServerId(id),
        address: address.to_owned(),
    })
}

fn timestamp(typed: &str) -> Result<Nanos, String> {
    let (seconds, _) = value::any_time(typed)?.parts();
    // The end of the second, in case the time was shown without its fraction.
    Ok(Nanos::from_parts(seconds, 999_999_999))
}

#[cfg(all(test, feature = "servers"))]
mod tests {
    use super::*;
    use clap::Parser;
    use std::fs;

    /// The files of the clusters `ours` and `theirs`, with three metaservers each.
    struct Clusters(tempfile::TempDir);

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        issue: Issue,
    }

    impl Clusters {
        fn new() -> Clusters {
            let clusters = Clusters(tempfile::tempdir().unwrap());
            for name in ["ours", "theirs"] {
                let addresses = "--metaserver m1 --metaserver m2 --metaserver m3";
                let line =
                    format!("quarry cluster init @{name} --admin ann --dataservers 2 {addresses}");
                let init = crate::args::Arguments::try_parse_from(clusters.words(&line));
                assert_eq!(init.unwrap().run(), std::process::ExitCode::SUCCESS);
            }
            clusters
        }

        fn at(&self, name: &str) -> PathBuf {
            self.0.path().join(name)
        }

        /// Splits a command line, in which `@` stands for the directory.
        fn words(&self, line: &str) -> Vec<String> {
            let dir = format!("{}/", self.0.path().display());
            line.split(' ')
                .map(|word| word.replace('@', &dir))
                .collect()
        }

        fn issue(&self, flags: &str) -> Result<()> {
            let flags = Flags::try_parse_from(self.words(&format!("issue {flags}")))?;
            let context = Context::new(Some(self.at("none.toml")), false, "cert");
            flags.issue.run(&context)
        }
    }

    const CA: &str = "--authority @ours/metaserver-2/authority.pem";

    #[test]
    fn a_new_client_file_gets_the_addresses_of_the_cluster() {
        let clusters = Clusters::new();
        let load = |name| ClientFile::load(&clusters.at(name)).unwrap();
        let config = "--config @ours/metaserver-1/metaserver.toml";
        for (source, out) in [(CA, "new/a.toml"), (config, "b.toml")] {
            clusters
                .issue(&format!("{source} --user bob --out @{out}"))
                .unwrap();
            assert_eq!(load(out).metaservers, load("ours/client.toml").metaservers);
            assert_eq!(load(out).identity().unwrap().name().id(), "bob");
        }
        fs::copy(
            clusters.at("ours/metaserver-1/authority.pem"),
            clusters.at("ca.pem"),
        )
        .unwrap();
        let alone = "--authority @ca.pem --user bob --out @c.toml";
        assert!(clusters.issue(alone).unwrap_err().is::<UsageError>());
        clusters
            .issue(&format!("{alone} --metaservers 4=m4:7410"))
            .unwrap();
        assert_eq!(load("c.toml").metaservers[0].address, "m4:7410");
    }

    #[test]
    fn an_existing_file_gets_a_new_key_and_keeps_the_rest() {
        let clusters = Clusters::new();
        let path = clusters.at("ours/client.toml");
        let old = ClientFile::load(&path).unwrap();
        fs::write(
            &path,
            format!("# mine\n{}", old.to_toml().replace("m3", "moved")),
        )
        .unwrap();
        let flags = "--out @ours/client.toml --valid 2d --issued-after 2200-01-01T00:00:00Z";
        clusters.issue(&format!("{CA} {flags}")).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.starts_with("# mine\n") && text.contains("moved"));
        let new = ClientFile::load(&path).unwrap().identity().unwrap();
        assert_ne!(new.hash(), old.identity().unwrap().hash());
        assert_eq!(new.credential().lifetime.as_secs(), 2 * 24 * 3600);
        assert_eq!(rfc3339(new.credential().issued), "2200-01-01T00:00:01Z");
    }

    #[test]
    fn a_file_of_someone_else_is_left_as_it_is() {
        let clusters = Clusters::new();
        for (holder, out, cause) in [
            (
                "--dataserver 2",
                "ours/dataserver-1/identity.pem",
                "dataserver 1, not",
            ),
            (
                "--dataserver 1",
                "ours/metaserver-1/identity.pem",
                "metaserver 1, not",
            ),
            ("--user bob", "ours/client.toml", "user ann, not"),
            ("--user ann", "theirs/client.toml", "belongs to cluster"),
            (
                "--dataserver 1",
                "theirs/dataserver-1/identity.pem",
                "belongs to cluster",
            ),
            (
                "--metaserver 2",
                "ours/metaserver-2/authority.pem",
                "neither",
            ),
            (
                "--dataserver 1",
                "ours/dataserver-1/dataserver.toml",
                "neither",
            ),
        ] {
            let before = fs::read(clusters.at(out)).unwrap();
            let error = clusters
                .issue(&format!("{CA} {holder} --out @{out}"))
                .unwrap_err();
            assert!(error.to_string().contains(cause), "{error}");
            assert_eq!(fs::read(clusters.at(out)).unwrap(), before);
        }
    }

    #[test]
    fn a_lifetime_is_positive_and_within_that_of_the_ca() {
        assert_eq!(lifetime(" 90d "), Ok(SERVER_VALID));
        assert!(lifetime("30y").is_ok());
        for bad in ["", "90", "0s", "-1d", "31y", "soon"] {
            assert!(lifetime(bad).is_err(), "{bad}");
        }
    }
}
