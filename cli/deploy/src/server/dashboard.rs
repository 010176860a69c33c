//! The dashboard settings of a metaserver.

use anyhow::Result;
use quarry_command::parse::address::Address;
use quarry_common::config::ConfigFile;
use quarry_common::identity::{Authority, Identity};
use quarry_common::ids::ServerId;
use quarry_common::typed::clean;
use quarry_dashboard::{Access, CertificateFiles, CertificateSource, Dashboard};
use quarry_metaserver::{ClusterSeed, MetaserverConfig};
use quarry_monitor::http::{Listener, parse_listen};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use toml::{Table, Value};

const HTTPS_PORT: u16 = 443;

#[derive(Clone, Debug, Default, clap::Args)]
#[group(skip)]
#[allow(missing_docs, reason = "clap would show a doc comment as help")]
pub struct Flags {
    /// Serve the web dashboard over HTTPS, such as on 0.0.0.0:7443; log in with 'quarry dashboard' [default: off]
    #[arg(long, value_name = "IP:PORT", env = "QUARRY_DASHBOARD_LISTEN")]
    dashboard_listen: Option<String>,
    /// Address at which browsers reach the dashboard [default: this server's host, and the dashboard's port]
    #[arg(long, value_name = "URL", env = "QUARRY_DASHBOARD_URL")]
    dashboard_url: Option<String>,
    /// PEM file with the dashboard's certificate chain [default: a certificate from the cluster's CA]
    #[arg(long, value_name = "FILE", env = "QUARRY_DASHBOARD_CERT")]
    dashboard_cert: Option<PathBuf>,
    /// PEM file with the private key of --dashboard-cert [default: that file]
    #[arg(long, value_name = "FILE", env = "QUARRY_DASHBOARD_KEY")]
    dashboard_key: Option<PathBuf>,
}

/// The resolved settings of a dashboard.
#[derive(Debug)]
pub struct Settings {
    listen: SocketAddr,
    url: Option<Url>,
    files: Option<CertificateFiles>,
}

/// Where browsers reach a dashboard.
#[derive(Clone, Debug)]
struct Url {
    host: String,
    /// With a trailing slash.
    text: String,
}

impl Url {
    /// Parses `[https://]HOST[:PORT][/PATH]`. A path is for a reverse proxy that removes it.
    fn parse(typed: &str) -> Result<Url, String> {
        let invalid = || {
            let typed = typed.escape_debug();
            format!("invalid URL '{typed}': expected https://HOST or https://HOST:PORT")
        };
        let cleaned = clean(typed);
        let rest = cleaned.strip_prefix("https://").unwrap_or(&cleaned);
        let is_plain = |byte: u8| byte.is_ascii_graphic() && !b"?#@".contains(&byte);
        if rest.contains("://") || !rest.bytes().all(is_plain) {
            return Err(invalid());
        }
        let authority = rest.split('/').next().unwrap_or_default();
        let bare_ipv6 = authority
            .strip_prefix('[')
            .and_then(|inner| inner.strip_suffix(']'));
        let address = Address::parse(bare_ipv6.unwrap_or(authority), HTTPS_PORT);
        Ok(Url {
            host: address.map_err(|_| invalid())?.host().to_owned(),
            text: format!("https://{}/", rest.trim_end_matches('/')),
        })
    }

    /// The URL of a listener. One on all addresses is reached at the host of its metaserver.
    fn of(listen: SocketAddr, metaserver: &str) -> Result<Url, String> {
        match metaserver.rsplit_once(':') {
            Some((host, _)) if listen.ip().is_unspecified() => {
                Url::parse(&format!("{host}:{}", listen.port()))
            }
            _ => Url::parse(&listen.to_string()),
        }
    }
}

/// Takes a value from its flag, or else from the file. An empty value or `off` means none.
fn take_text(file: &mut ConfigFile, key: &str, flag: &Option<String>) -> Option<String> {
    file.set(key, flag.clone());
    let text = match file.take(key)? {
        Value::String(text) => text,
        other => other.to_string(),
    };
    (!matches!(text.trim(), "" | "off")).then_some(text)
}

impl Flags {
    /// Takes the dashboard's keys out of the file. Returns `None` if the dashboard is off.
    ///
    /// # Errors
    /// `Configuration`, naming the flag or the file.
    pub fn take(&self, file: &mut ConfigFile) -> Result<Option<Settings>> {
        let listen = take_text(file, "dashboard_listen", &self.dashboard_listen);
        let url = take_text(file, "dashboard_url", &self.dashboard_url);
        let chain = super::path(file, "dashboard_cert", &self.dashboard_cert)?;
        let key = super::path(file, "dashboard_key", &self.dashboard_key)?;
        let Some(listen) = listen else {
            return Ok(None);
        };
        let wrong = |key: &str, why: String| file.wrong(&format!("{key}: {why}"));
        let listen = parse_listen(&listen).map_err(|why| wrong("dashboard_listen", why))?;
        let url = url.as_deref().map(Url::parse).transpose();
        let url = url.map_err(|why| wrong("dashboard_url", why))?;
        let files = match (chain, key) {
            (None, None) => None,
            (None, Some(_)) => {
                let why = "it is set without 'dashboard_cert': set both, or neither".to_owned();
                return Err(wrong("dashboard_key", why).into());
            }
            (Some(chain), key) => Some(CertificateFiles {
                key: std::path::absolute(key.as_ref().unwrap_or(&chain))?,
                chain: std::path::absolute(&chain)?,
            }),
        };
        files.as_ref().map(CertificateFiles::check).transpose()?;
        Ok(Some(Settings { listen, url, files }))
    }
}

impl Settings {
    /// Adds the settings to the configuration file of a server that joins.
    ///
    /// # Errors
    /// A path is not UTF-8.
    pub fn store(&self, keys: &mut Table) -> Result<()> {
        keys.insert("dashboard_listen".into(), self.listen.to_string().into());
        if let Some(url) = &self.url {
            keys.insert("dashboard_url".into(), url.text.clone().into());
        }
        if let Some(files) = &self.files {
            keys.insert("dashboard_cert".into(), super::text(&files.chain)?.into());
            keys.insert("dashboard_key".into(), super::text(&files.key)?.into());
        }
        Ok(())
    }

    /// Opens the port before the metaserver starts, so that a conflict stops nothing that has begun to serve.
    ///
    /// # Errors
    /// The port is in use.
    pub fn bind(
        self,
        config: &MetaserverConfig,
        identity: &Identity,
        authority: &Authority,
        seed: Option<&ClusterSeed>,
    ) -> Result<Bound> {
        let founders = seed.into_iter().flat_map(|seed| &seed.metaservers);
        let mut listen = self.listen;
        // As with the setting `listen`, all addresses means all IPv4 addresses on a host without IPv6.
        if listen.ip() == Ipv6Addr::UNSPECIFIED && UdpSocket::bind((listen.ip(), 0)).is_err() {
            listen.set_ip(Ipv4Addr::UNSPECIFIED.into());
        }
        Ok(Bound {
            listener: Listener::bind(listen, "the dashboard")?,
            server: identity.name().server_id()?,
            advertise: config.advertise.clone(),
            dir: config.dir.clone(),
            metaservers: founders.chain(&config.metaservers).cloned().collect(),
            authority: Authority::from_pem(&authority.to_pem())?,
            settings: self,
        })
    }
}

/// A dashboard that has its port, and waits for its metaserver.
pub struct Bound {
    settings: Settings,
    listener: Listener,
    server: ServerId,
    advertise: Option<String>,
    dir: std::path::PathBuf,
    metaservers: BTreeMap<ServerId, String>,
    authority: Authority,
}

impl Bound {
    /// Starts the dashboard of the metaserver that listens on `metaserver`.
    ///
    /// # Errors
    /// Its address or certificate is unusable.
    pub fn start(mut self, metaserver: SocketAddr) -> Result<Dashboard> {
        let own = self.advertise.unwrap_or_else(|| metaserver.to_string());
        let url = match self.settings.url {
            Some(url) => url,
            None => Url::of(self.listener.local_addr(), &own)
                .map_err(|why| anyhow::anyhow!("set 'dashboard_url': {why}"))?,
        };
        self.metaservers.insert(self.server, own);
        let access = Access::Login {
            server: self.server,
            url: url.text.clone(),
            certificate: match self.settings.files {
                Some(files) => CertificateSource::Files(files),
                None => CertificateSource::Cluster(url.host),
            },
        };
        let metaservers = self.metaservers.into_iter().collect();
        let dashboard = Dashboard::serve_with_events(
            self.listener,
            self.authority,
            metaservers,
            access,
            &self.dir,
        )?;
        tracing::info!(
            "serving the dashboard at {}: log in with 'quarry dashboard'",
            url.text
        );
        Ok(dashboard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_read_as_people_type_it() {
        for (typed, host, text) in [
            ("https://q.example", "q.example", "https://q.example/"),
            (" q.example:7443/ ", "q.example", "https://q.example:7443/"),
            ("https://[::1]/quarry", "::1", "https://[::1]/quarry/"),
        ] {
            let url = Url::parse(typed).unwrap();
            assert_eq!((url.host.as_str(), url.text.as_str()), (host, text));
        }
        for bad in [
            "",
            "http://q.example",
            "https://q.example/#x",
            "a b",
            "q.example:x",
        ] {
            assert!(Url::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_default_url_is_one_at_which_the_listener_is_reached() {
        let url = |listen: &str, own| Url::of(listen.parse().unwrap(), own).unwrap().text;
        assert_eq!(url("[::]:7443", "meta-1:7410"), "https://meta-1:7443/");
        assert_eq!(url("0.0.0.0:7443", "[::1]:7410"), "https://[::1]:7443/");
        assert_eq!(
            url("127.0.0.1:7443", "meta-1:7410"),
            "https://127.0.0.1:7443/"
        );
    }

    #[test]
    fn an_unusable_setting_is_named() {
        let refusal = |flags: Flags| {
            let mut file = ConfigFile::read(None, &[]).unwrap();
            flags.take(&mut file).unwrap_err().to_string()
        };
        let on = |listen: &str| Flags {
            dashboard_listen: Some(listen.into()),
            ..Flags::default()
        };
        assert!(refusal(on("junk")).starts_with("--dashboard-listen "));
        let folder = tempfile::tempdir().unwrap();
        let missing = Some(folder.path().join("missing.pem"));
        let (dashboard_key, dashboard_cert) = (missing.clone(), missing);
        assert!(
            refusal(Flags {
                dashboard_key,
                ..on("7443")
            })
            .contains("'dashboard_cert'")
        );
        assert!(
            refusal(Flags {
                dashboard_cert,
                ..on("7443")
            })
            .contains("missing.pem")
        );
    }
}
