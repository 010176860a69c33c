//! Reads a service's environment variables and builds its client.

use super::transport::Connector;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::{ClientOptions, ObjectStore, RetryConfig};
use quarry_common::duration::parse_seconds;
use quarry_common::error::{Code, Error, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Default of `READ_TIMEOUT`: how long the store may stay silent.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Default of `CONNECT_TIMEOUT`. It includes the TLS handshake, on a link that uploads may saturate.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The variables that name an endpoint, in the order of precedence within each service.
const ENDPOINTS: [&str; 6] = [
    "AWS_ENDPOINT_URL_S3",
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT",
    "AZURE_STORAGE_ENDPOINT",
    "AZURE_ENDPOINT",
    "GOOGLE_BASE_URL",
];

/// A change to the requests that some S3 stores need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workaround {
    /// Sends `Content-MD5` with uploads.
    ContentMd5,
    /// Sends `x-amz-checksum-sha256` with uploads.
    Sha256,
    /// Avoids bulk deletes.
    SingleDeletes,
}

impl Workaround {
    /// The `object_store` setting that has this effect, if there is one.
    fn setting(self) -> Option<(&'static str, &'static str)> {
        match self {
            Workaround::ContentMd5 => None,
            Workaround::Sha256 => Some(("checksum_algorithm", "sha256")),
            Workaround::SingleDeletes => Some(("disable_bulk_delete", "true")),
        }
    }
}

/// The configuration of one store.
#[derive(Clone, PartialEq, Eq)]
pub struct Settings {
    url: String,
    /// `AWS_`, `AZURE_` or `GOOGLE_`.
    prefix: &'static str,
    /// Applied in this order, so `AWS_ENDPOINT_URL` overrides `AWS_ENDPOINT`.
    variables: BTreeMap<String, String>,
    /// The workarounds that the store turned out to need. Variables override them.
    workarounds: BTreeSet<Workaround>,
    timeout: Option<Duration>,
    connect_timeout: Option<Duration>,
    read_timeout: Option<Duration>,
    allows_http: bool,
}

fn invalid(text: String) -> Error {
    Error::new(Code::Configuration, text)
}

/// Removes a timeout from `variables` and parses it. Zero disables it.
fn take_timeout(
    variables: &mut BTreeMap<String, String>,
    name: &str,
    default: Option<Duration>,
) -> Result<Option<Duration>> {
    let Some(value) = variables.remove(name) else {
        return Ok(default);
    };
    let timeout = parse_seconds(&value).map_err(|why| invalid(format!("{name}: {why}")))?;
    Ok(Some(timeout).filter(|timeout| !timeout.is_zero()))
}

/// Removes `ALLOW_HTTP` from `variables` and checks it against the endpoint. Unset, it follows the endpoint's scheme.
fn take_allow_http(variables: &mut BTreeMap<String, String>, name: &str) -> Result<bool> {
    let allowed = match variables.remove(name) {
        None => None,
        Some(value) => match value.to_ascii_lowercase().as_str() {
            "1" | "true" | "on" | "yes" | "y" => Some(true),
            "0" | "false" | "off" | "no" | "n" => Some(false),
            _ => {
                let text = format!("{name}: invalid value '{value}': expected true or false");
                return Err(invalid(text));
            }
        },
    };
    let mut endpoints = ENDPOINTS.iter();
    let Some((variable, url)) = endpoints.find_map(|name| variables.get_key_value(*name)) else {
        return Ok(allowed.unwrap_or(false));
    };
    let scheme = url.split_once("://").map(|(scheme, _)| scheme);
    match (scheme.map(str::to_ascii_lowercase).as_deref(), allowed) {
        (Some("https"), _) => Ok(allowed.unwrap_or(false)),
        (Some("http"), None | Some(true)) => Ok(true),
        (Some("http"), Some(false)) => Err(invalid(format!(
            "{variable} is a plain HTTP address, which {name} forbids: use https, or set {name}=true"
        ))),
        _ => Err(invalid(format!(
            "{variable}: invalid endpoint '{url}': it must begin with https:// or http://"
        ))),
    }
}

impl Settings {
    /// Ignores empty variables and whitespace around values, such as the CR of a file saved on Windows.
    pub fn new(url: &str, all: impl IntoIterator<Item = (String, String)>) -> Result<Settings> {
        // `object_store` reads these two without a prefix.
        let (prefix, unprefixed) = match url.split_once("://").unwrap_or_default().0 {
            "gs" => ("GOOGLE_", Some("SERVICE_ACCOUNT")),
            "az" => ("AZURE_", Some("IDENTITY_ENDPOINT")),
            _ => ("AWS_", None),
        };
        let mut variables = BTreeMap::new();
        for (name, value) in all {
            let value = value.trim().to_owned();
            if value.is_empty() {
                continue;
            }
            if name.starts_with(prefix) {
                variables.insert(name, value);
            } else if unprefixed == Some(name.as_str()) {
                variables.entry(format!("{prefix}{name}")).or_insert(value);
            }
        }
        let mut timeout =
            |name: &str, default| take_timeout(&mut variables, &format!("{prefix}{name}"), default);
        let connect_timeout = timeout("CONNECT_TIMEOUT", Some(CONNECT_TIMEOUT))?;
        let read_timeout = timeout("READ_TIMEOUT", Some(READ_TIMEOUT))?;
        let timeout = timeout("TIMEOUT", None)?;
        let allows_http = take_allow_http(&mut variables, &format!("{prefix}ALLOW_HTTP"))?;
        Ok(Settings {
            url: url.to_owned(),
            prefix,
            variables,
            workarounds: BTreeSet::new(),
            timeout,
            connect_timeout,
            read_timeout,
            allows_http,
        })
    }

    /// Returns a copy of the settings with `workaround` added, or `None` for services other than S3.
    pub fn with(&self, workaround: Workaround) -> Option<Settings> {
        (self.prefix == "AWS_").then(|| {
            let mut settings = self.clone();
            settings.workarounds.insert(workaround);
            settings
        })
    }

    fn client_options(&self) -> ClientOptions {
        let options = ClientOptions::new().with_allow_http(self.allows_http);
        let options = match self.timeout {
            Some(timeout) => options.with_timeout(timeout),
            None => options.with_timeout_disabled(),
        };
        match self.connect_timeout {
            Some(timeout) => options.with_connect_timeout(timeout),
            None => options.with_connect_timeout_disabled(),
        }
    }

    /// Builds a client that makes one attempt per request. Sends nothing.
    pub fn connect(&self) -> Result<Arc<dyn ObjectStore>> {
        let defaults = self.workarounds.iter().filter_map(|one| one.setting());
        let variables = self.variables.iter();
        let variables = variables.map(|(name, value)| (name.as_str(), value.as_str()));
        let all: Vec<(&str, &str)> = defaults.chain(variables).collect();
        let connector = Connector {
            read_timeout: self.read_timeout,
            sends_md5: self.workarounds.contains(&Workaround::ContentMd5),
        };
        // The builders share no trait.
        macro_rules! build {
            ($builder:ty) => {{
                // This replaces all client options, so it must precede the variables.
                let mut builder = <$builder>::new().with_client_options(self.client_options());
                for (name, value) in all {
                    if let Ok(key) = name.to_ascii_lowercase().parse() {
                        builder = builder.with_config(key, value);
                    }
                }
                let retry = RetryConfig {
                    max_retries: 0,
                    ..RetryConfig::default()
                };
                let built = builder
                    .with_http_connector(connector)
                    .with_retry(retry)
                    .with_url(self.url.as_str())
                    .build();
                built.map(|store| Arc::new(store) as Arc<dyn ObjectStore>)
            }};
        }
        let built = match self.prefix {
            "GOOGLE_" => build!(GoogleCloudStorageBuilder),
            "AZURE_" => build!(MicrosoftAzureBuilder),
            _ => build!(AmazonS3Builder),
        };
        let prefix = self.prefix;
        built.map_err(|error| {
            invalid(format!(
                "{error}: check the {prefix}* environment variables"
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str, variables: &[(&str, &str)]) -> Result<Settings> {
        let variables = variables.iter();
        Settings::new(
            url,
            variables.map(|(name, value)| (name.to_string(), value.to_string())),
        )
    }

    #[test]
    fn each_service_reads_its_own_variables() {
        let variables = [
            ("AWS_TIMEOUT", "90\r"),
            ("AWS_ALLOW_HTTP", " True "),
            ("AZURE_READ_TIMEOUT", "5s"),
            ("AZURE_STORAGE_ENDPOINT", "http://127.0.0.1:1"),
            ("GOOGLE_CONNECT_TIMEOUT", "0"),
            ("GOOGLE_TIMEOUT", ""),
        ];
        let [s3, az, gs] =
            ["s3://b", "az://b", "gs://b"].map(|url| parse(url, &variables).unwrap());
        let seconds = |seconds| Some(Duration::from_secs(seconds));
        assert_eq!(
            (s3.timeout, az.timeout, gs.timeout),
            (seconds(90), None, None)
        );
        assert_eq!(
            (s3.read_timeout, az.read_timeout),
            (seconds(60), seconds(5))
        );
        assert_eq!(
            (s3.connect_timeout, gs.connect_timeout),
            (seconds(10), None)
        );
        assert!(s3.allows_http && az.allows_http && !gs.allows_http);
    }

    #[test]
    fn an_invalid_variable_is_named() {
        let http = ("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:1");
        for bad in [
            ("AWS_TIMEOUT", "soon"),
            ("AWS_ALLOW_HTTP", "maybe"),
            ("AWS_ALLOW_HTTP", "false"),
            ("AWS_ENDPOINT_URL_S3", "127.0.0.1:1"),
        ] {
            let error = parse("s3://b", &[http, bad]).err().unwrap();
            assert_eq!(error.code, Code::Configuration);
            assert!(error.text.contains(bad.0), "{error}");
        }
    }
}
