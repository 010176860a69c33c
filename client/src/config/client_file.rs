//! The client file: a TOML file with everything a program needs to connect to a cluster as one user. It contains the
//! user's private key, so it is written with mode 0600.

use super::origins;
use quarry_common::config::values;
use quarry_common::durable;
use quarry_common::error::{Code, Error, Result};
use quarry_common::identity::renewal::{FileFormat, IdentityFile};
use quarry_common::identity::{Identity, Role};
use quarry_common::ids::{ClusterId, ServerId};
use quarry_common::input_file;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::SystemTime;

/// The environment variable that holds the path of the client file.
pub const CLUSTER_VARIABLE: &str = "QUARRY_CLUSTER";

/// The contents of a client file: the addresses of a cluster and the identity of one user.
#[derive(Clone, PartialEq, Eq)]
pub struct ClientFile {
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// The cluster's metaservers. The client discovers which of them is the leader.
    pub metaservers: Vec<MetaAddress>,
    /// The user's certificate and private key, and the CA certificate, in PEM format.
    pub identity: String,
    /// The user's name, for display only. The certificate determines the identity.
    pub user: String,
}

/// The ID and address of a metaserver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetaAddress {
    /// The server ID, as in the metaserver's certificate.
    pub id: ServerId,
    /// The address, as `host:port`.
    pub address: String,
}

/// The TOML layout of the file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Layout {
    cluster: String,
    user: String,
    identity: String,
    metaservers: Vec<MetaAddress>,
}

/// How renewal reads and updates a client file.
const FORMAT: FileFormat = FileFormat {
    read: |text| ClientFile::parse(text)?.identity(),
    replace: replace_identity,
};

/// Replaces only the value of `identity`, so that comments and layout are kept.
fn replace_identity(text: &str, identity: &Identity) -> Result<String> {
    #[derive(Deserialize)]
    struct Position {
        identity: toml::Spanned<String>,
    }
    let position: Position = toml::from_str(text)
        .map_err(|error: toml::de::Error| Error::new(Code::Configuration, error.message()))?;
    let mut value = toml::Value::String(identity.to_pem().replace('\r', "")).to_string();
    if text.contains("\r\n") {
        value = value.replace('\n', "\r\n");
    }
    let mut text = text.to_owned();
    text.replace_range(position.identity.span(), &value);
    Ok(text)
}

impl std::fmt::Debug for ClientFile {
    /// Omits the private key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClientFile")
            .field("cluster", &self.cluster)
            .field("user", &self.user)
            .field("metaservers", &self.metaservers)
            .finish_non_exhaustive()
    }
}

impl ClientFile {
    /// Finds and loads the client file, and returns it with its path. The path is `explicit` if given, otherwise the
    /// value of `QUARRY_CLUSTER`, otherwise [`ClientFile::default_path`].
    ///
    /// # Errors
    /// `Configuration` if the file is missing or unusable. The message says how to get one.
    pub fn find(explicit: Option<&Path>) -> Result<(PathBuf, ClientFile)> {
        let named = std::env::var_os(CLUSTER_VARIABLE).filter(|value| !value.is_empty());
        let path = match (explicit, named) {
            (Some(path), _) => path.to_path_buf(),
            (None, Some(path)) => PathBuf::from(path),
            (None, None) => ClientFile::default_path()?,
        };
        let file = ClientFile::load(&path)?;
        // Check the identity here, where the error can name the file.
        file.identity()
            .map_err(|error| error.context(path.display()))?;
        Ok((path, file))
    }

    /// Parses the identity, and checks that it belongs to a user of this cluster. The metaservers check its validity
    /// period.
    ///
    /// # Errors
    /// `Configuration` if the identity is malformed, or belongs to a server or to another cluster.
    pub fn identity(&self) -> Result<Identity> {
        let wrong = |what: String| {
            let text = format!(
                "{what}; ask an admin for another client file ('quarry user renew NAME' prints it)"
            );
            Error::new(Code::Configuration, text)
        };
        let identity = Identity::from_pem(&self.identity)
            .map_err(|error| wrong(format!("invalid identity: {}", error.text)))?;
        let name = identity.name();
        if name.role != Role::User {
            return Err(wrong(format!(
                "the identity belongs to {name}, which is not a user"
            )));
        }
        if name.cluster != self.cluster {
            return Err(wrong(format!(
                "the identity belongs to cluster {}, but the client file is for cluster {}",
                name.cluster, self.cluster
            )));
        }
        Ok(identity)
    }

    /// Returns advice if at least half of the listed metaservers were replaced. Once all are, the file reaches the
    /// cluster only where their successors are remembered.
    pub(crate) fn outdated(&self, present: &BTreeMap<ServerId, String>) -> Option<String> {
        let named = self.metaservers.len();
        let there = self.metaservers.iter();
        let left = there
            .filter(|there| present.contains_key(&there.id))
            .count();
        if left == named || left * 2 > named {
            return None;
        }
        let entries = present.iter().map(|(id, address)| {
            let address = toml::Value::String(address.clone());
            format!("{{ id = {id}, address = {address} }}")
        });
        let entries: Vec<String> = entries.collect();
        let are = if left == 1 { "is" } else { "are" };
        Some(format!(
            "{left} of the {named} metaservers that it lists {are} still in the cluster: replace its \
             [[metaservers]] entries with metaservers = [{}], or it will not work on other machines once the rest are replaced",
            entries.join(", ")
        ))
    }

    /// Returns an error with advice if the certificate is not valid at `now`, so that the metaservers would reject it.
    pub fn unfit_at(&self, now: SystemTime) -> Option<Error> {
        origins::newest(self.identity().ok()?)
            .check_valid(now)
            .err()
    }

    /// Returns a handle for replacing the identity in the client file at `path`, without changing anything else in it.
    pub fn identity_file(path: &Path) -> IdentityFile {
        IdentityFile::new(path, FORMAT)
    }

    /// Returns `$XDG_CONFIG_HOME/quarry/client.toml`, or `~/.config/quarry/client.toml` if that variable is not set.
    ///
    /// # Errors
    /// `Configuration` if neither `XDG_CONFIG_HOME` nor `HOME` is set.
    pub fn default_path() -> Result<PathBuf> {
        let folder = |name: &str| {
            std::env::var_os(name)
                .filter(|value| !value.is_empty())
                .map(PathBuf::from)
        };
        folder("XDG_CONFIG_HOME")
            .or_else(|| folder("HOME").map(|home| home.join(".config")))
            .map(|config| config.join("quarry/client.toml"))
            .ok_or_else(|| {
                let text = format!(
                    "cannot find the client file: none of {CLUSTER_VARIABLE}, XDG_CONFIG_HOME and HOME is set; \
                     set {CLUSTER_VARIABLE} to its path"
                );
                Error::new(Code::Configuration, text)
            })
    }

    /// Loads a client file. Logs a warning, once per process, if other users can read it.
    ///
    /// A [`Client`](crate::Client) that connects with the result writes its renewed certificates back to `path`.
    ///
    /// # Errors
    /// `Configuration`. The message names the file and says what to do.
    pub fn load(path: &Path) -> Result<ClientFile> {
        let file = input_file::read(path).map_err(|error| {
            let remedy = if error.kind() == std::io::ErrorKind::NotFound {
                "no client file found: start your own cluster with 'quarry dev', or ask an admin for a client \
                 file ('quarry user add NAME' prints one)"
                    .to_owned()
            } else {
                format!("cannot read the client file: {error}")
            };
            Error::new(Code::Configuration, remedy).context(path.display())
        })?;
        let parsed =
            ClientFile::parse(&file.text).map_err(|error| error.context(path.display()))?;
        static WARNED: Once = Once::new();
        // Only warn: who may read the key is the user's decision.
        if let Some(open) =
            file.key_permission_error(format_args!("the client file {}", path.display()), path)
        {
            WARNED.call_once(|| tracing::warn!("{open}"));
        }
        if let Ok(identity) = parsed.identity() {
            origins::add_file(&identity, ClientFile::identity_file(path));
        }
        Ok(parsed)
    }

    /// Parses the text of a client file.
    ///
    /// # Errors
    /// `Configuration`. The message names the invalid line and says how to get a valid file.
    pub fn parse(text: &str) -> Result<ClientFile> {
        let wrong = |text: String| Error::new(Code::Configuration, text);
        let layout: Layout = toml::from_str(text).map_err(|error: toml::de::Error| {
            let before = error.span().and_then(|span| text.get(..span.start));
            let line = before.map_or(1, |before| 1 + before.matches('\n').count());
            wrong(format!(
                "invalid client file (line {line}: {}): ask an admin for one ('quarry user add NAME' or 'quarry \
                 user renew NAME' prints it)",
                error.message()
            ))
        })?;
        if layout.metaservers.is_empty() {
            return Err(wrong("the client file lists no metaservers".into()));
        }
        let metaservers = layout.metaservers.iter();
        values::check_metaservers(metaservers.map(|there| (there.id, there.address.as_str())))?;
        Ok(ClientFile {
            cluster: layout.cluster.parse().map_err(wrong)?,
            metaservers: layout.metaservers,
            identity: layout.identity,
            user: layout.user,
        })
    }

    /// Serializes the client file as TOML, including the private key.
    pub fn to_toml(&self) -> String {
        let layout = Layout {
            cluster: self.cluster.to_string(),
            user: self.user.clone(),
            identity: self.identity.clone(),
            metaservers: self.metaservers.clone(),
        };
        toml::to_string_pretty(&layout).expect("strings and numbers can be written as TOML")
    }

    /// Writes the client file atomically with mode 0600, creating missing parent directories.
    ///
    /// # Errors
    /// `Configuration`. The message names the file.
    pub fn save(&self, path: &Path) -> Result<()> {
        let folder = path
            .parent()
            .filter(|folder| !folder.as_os_str().is_empty());
        folder
            .map_or(Ok(()), std::fs::create_dir_all)
            .and_then(|()| durable::replace_private(path, self.to_toml().as_bytes()))
            .map_err(|error| {
                let text = format!("cannot write {}: {error}", path.display());
                Error::new(Code::Configuration, text)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::identity::{Authority, PeerName, USER_VALID};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    fn example() -> ClientFile {
        ClientFile {
            cluster: ClusterId([7; 16]),
            metaservers: vec![MetaAddress {
                id: ServerId(1),
                address: "127.0.0.1:7410".into(),
            }],
            identity: "-----BEGIN CERTIFICATE-----\nabc\n-----END CERTIFICATE-----\n".into(),
            user: "ann".into(),
        }
    }

    #[test]
    fn a_client_file_reads_back_and_is_its_owners_alone() {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("deep/er/client.toml");
        example().save(&path).unwrap();
        assert_eq!(ClientFile::load(&path).unwrap(), example());
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert!(!format!("{:?}", example()).contains("BEGIN"));
    }

    /// Counts log events.
    struct Counter(Arc<AtomicU32>);

    impl tracing::Subscriber for Counter {
        fn enabled(&self, _: &tracing::Metadata<'_>) -> bool {
            true
        }
        fn new_span(&self, _: &tracing::span::Attributes<'_>) -> tracing::span::Id {
            tracing::span::Id::from_u64(1)
        }
        fn record(&self, _: &tracing::span::Id, _: &tracing::span::Record<'_>) {}
        fn record_follows_from(&self, _: &tracing::span::Id, _: &tracing::span::Id) {}
        fn event(&self, event: &tracing::Event<'_>) {
            if *event.metadata().level() == tracing::Level::WARN {
                self.0.fetch_add(1, Ordering::Relaxed);
            }
        }
        fn enter(&self, _: &tracing::span::Id) {}
        fn exit(&self, _: &tracing::span::Id) {}
    }

    #[test]
    fn a_client_file_that_others_may_read_is_used_with_one_warning() {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("client.toml");
        example().save(&path).unwrap();
        let warned = Arc::new(AtomicU32::new(0));
        tracing::subscriber::with_default(Counter(warned.clone()), || {
            assert_eq!(ClientFile::load(&path).unwrap(), example());
            assert_eq!(warned.load(Ordering::Relaxed), 0);
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
            for _ in 0..2 {
                assert_eq!(ClientFile::load(&path).unwrap(), example());
            }
        });
        assert_eq!(warned.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn an_invalid_client_file_fails_with_advice_and_no_warning() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("passwd");
        std::fs::write(
            &path,
            "# others may read it\nroot:x:0:0:root:/root:/bin/sh\n",
        )
        .unwrap();
        let warned = Arc::new(AtomicU32::new(0));
        let error = tracing::subscriber::with_default(Counter(warned.clone()), || {
            ClientFile::load(&path).unwrap_err()
        });
        for part in [
            "passwd: invalid client file (line 2: ",
            "user add",
            "user renew",
        ] {
            assert!(error.text.contains(part), "{error}");
        }
        assert_eq!(warned.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn a_client_file_must_be_a_regular_file() {
        let folder = tempfile::tempdir().unwrap();
        let error = ClientFile::load(folder.path()).unwrap_err();
        assert!(
            error.text.contains("a directory, not a regular file"),
            "{error}"
        );
        let error = ClientFile::load(Path::new("/dev/zero")).unwrap_err();
        assert!(error.text.contains("a device"), "{error}");
    }

    #[test]
    fn a_file_is_outdated_when_half_of_its_metaservers_are_gone() {
        let named = |ids: &[u32]| ClientFile {
            metaservers: ids
                .iter()
                .map(|id| MetaAddress {
                    id: ServerId(*id),
                    address: format!("m{id}:7410"),
                })
                .collect(),
            ..example()
        };
        let present = [2, 4, 5].map(|id| (ServerId(id), format!("m{id}:7410")));
        let present = BTreeMap::from(present);
        for fresh in [&[2][..], &[2, 4], &[2, 4, 1], &[5, 4, 2]] {
            assert_eq!(named(fresh).outdated(&present), None, "{fresh:?}");
        }
        for outdated in [&[1][..], &[1, 2], &[1, 2, 3]] {
            let words = named(outdated).outdated(&present).unwrap();
            let (_, after) = words.split_once("entries with ").unwrap();
            let (line, _) = after.split_once(", or it will not ").unwrap();
            // Follow the advice, as a user would.
            let text = named(outdated).to_toml();
            let (head, _) = text.split_once("[[metaservers]]").unwrap();
            let updated = ClientFile::parse(&format!("{head}{line}\n")).unwrap();
            assert_eq!(updated, named(&[2, 4, 5]), "{words}");
        }
    }

    #[test]
    fn invalid_metaservers_are_refused() {
        let mut file = example();
        file.metaservers[0].address = "junk".into();
        let error = ClientFile::parse(&file.to_toml()).unwrap_err();
        assert!(error.text.contains("metaserver 1 'junk'"), "{error}");
        let mut file = example();
        file.metaservers.push(file.metaservers[0].clone());
        let error = ClientFile::parse(&file.to_toml()).unwrap_err();
        assert!(error.text.contains("named twice"), "{error}");
    }

    #[test]
    fn the_identity_is_a_users_of_the_cluster() {
        let now = std::time::SystemTime::now();
        let of = |cluster, name| {
            let authority = Authority::create(cluster, now).unwrap();
            let identity = authority.issue(&name, USER_VALID, now).unwrap();
            let identity = identity.to_pem().to_owned();
            ClientFile {
                identity,
                ..example()
            }
        };
        let cluster = example().cluster;
        let anna = PeerName::user(cluster, "anna").unwrap();
        let good = of(cluster, anna.clone());
        assert_eq!(*good.identity().unwrap().name(), anna);
        let other = ClusterId([8; 16]);
        let mut empty = good.clone();
        empty.identity.clear();
        let mut cut = good.clone();
        cut.identity.truncate(good.identity.len() / 2);
        for (file, said) in [
            (empty, "invalid identity"),
            (cut, "invalid identity"),
            (
                of(cluster, PeerName::metaserver(cluster, ServerId(1))),
                "not a user",
            ),
            (
                of(other, PeerName::user(other, "anna").unwrap()),
                "the identity belongs to cluster 0808",
            ),
        ] {
            let text = file.identity().unwrap_err().text;
            assert!(
                text.contains(said) && text.contains("ask an admin"),
                "{text}"
            );
        }
    }

    #[test]
    fn an_expired_certificate_fails_with_advice_on_renewal() {
        let now = SystemTime::now();
        let cluster = example().cluster;
        let authority = Authority::create(cluster, now).unwrap();
        let name = PeerName::user(cluster, "ann").unwrap();
        let identity = authority.issue(&name, USER_VALID, now).unwrap();
        let file = ClientFile {
            identity: identity.to_pem().to_owned(),
            ..example()
        };
        assert_eq!(file.unfit_at(now), None);
        let day = std::time::Duration::from_secs(24 * 3_600);
        let error = file.unfit_at(now + USER_VALID + 2 * day).unwrap();
        for part in ["expired 2 days ago", "quarry user renew ann"] {
            assert!(error.text.contains(part), "{error}");
        }
    }

    #[test]
    fn a_new_identity_changes_nothing_else_in_the_file() {
        let now = SystemTime::now();
        let authority = Authority::create(example().cluster, now).unwrap();
        let name = PeerName::user(example().cluster, "ann").unwrap();
        let [old, new] = [(); 2].map(|()| authority.issue(&name, USER_VALID, now).unwrap());
        let text_with = |identity: &Identity| {
            let file = ClientFile {
                identity: identity.to_pem().to_owned(),
                ..example()
            };
            format!("# identity = 'caf\u{e9}'\n{}# the end\n", file.to_toml())
        };
        let as_saved: [fn(String) -> String; 3] = [
            |text| text,
            |text| text.replace('\n', "\r\n"),
            |text| format!("\u{feff}{text}"),
        ];
        for as_saved in as_saved {
            let replaced = replace_identity(&as_saved(text_with(&old)), &new).unwrap();
            assert_eq!(replaced, as_saved(text_with(&new)));
            assert_eq!((FORMAT.read)(&replaced).unwrap().hash(), new.hash());
        }
    }

    #[test]
    fn a_missing_file_says_how_to_get_one() {
        let error = ClientFile::load(Path::new("/nonexistent/client.toml")).unwrap_err();
        assert!(error.text.contains("quarry dev") && error.text.contains("quarry user add"));
        assert!(error.text.contains("/nonexistent/client.toml"));
    }

    #[test]
    fn an_unknown_field_is_refused_by_name() {
        let text = format!("colour = 1\n{}", example().to_toml());
        let error = ClientFile::parse(&text).unwrap_err();
        assert!(error.text.contains("colour"), "{error}");
    }
}
