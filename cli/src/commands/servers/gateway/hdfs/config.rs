//! `quarry gateway hdfs config`: Hadoop's client configuration, with failover between gateways.

use super::security::Security;
use super::{distinct, live_addresses, values};
use crate::context::Context;
use crate::output::format::counted;
use anyhow::{Context as _, Result, bail};
use quarry_client::Client;
use quarry_common::wire::meta::{GatewayOp, GatewayReply};
use quarry_common::{Code, durable};
use serde_json::{Map, Value, json};
use std::path::{Path, PathBuf};

const PROXY_PROVIDER: &str =
    "org.apache.hadoop.hdfs.server.namenode.ha.ConfiguredFailoverProxyProvider";

/// Print core-site.xml and hdfs-site.xml for Hadoop clients
///
/// The files make hdfs://NAME the default file system. A client picks one of the
/// gateways, and fails over to the others. Point HADOOP_CONF_DIR at the files, or
/// add their properties to those that you have.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Config {
    /// Gateway to list; repeat for more [default: the gateways that are running]
    #[arg(long = "gateway", value_name = "HOST[:PORT]", value_delimiter = ',', value_parser = values::gateway)]
    gateways: Vec<String>,
    /// Name of the cluster in hdfs://NAME
    #[arg(long, value_name = "NAME", default_value = values::NAME_SERVICE, value_parser = values::name_service)]
    name_service: String,
    /// Write the two files into DIR [default: standard output]
    #[arg(long, value_name = "DIR", value_parser = crate::parse::local::parser())]
    out: Option<PathBuf>,
    /// Replace files in DIR that have other contents
    #[arg(long, requires = "out")]
    force: bool,
    #[command(flatten)]
    security: Security,
}

/// One of Hadoop's configuration files.
struct SiteFile {
    name: &'static str,
    properties: Vec<(String, String)>,
}

impl Config {
    /// Runs the command. It contacts the cluster only if no gateway is given.
    pub async fn run(self, context: &Context) -> Result<()> {
        let live = async |client: &Client| {
            let published = match client.gateway_request(GatewayOp::Published).await {
                Ok(GatewayReply::Published(published)) => published,
                Err(error) if error.code != Code::NotSupported => return Err(error.into()),
                _ => Vec::new(),
            };
            Ok((live_addresses(client).await?, published))
        };
        let (gateways, mut published) = if self.gateways.is_empty() {
            context.with_client(live).await?
        } else {
            (distinct(self.gateways), Vec::new())
        };
        if gateways.is_empty() {
            bail!(
                "no HDFS gateway is running: start one with 'quarry gateway hdfs', or name \
                 them with --gateway HOST:PORT"
            );
        }
        let name = &self.name_service;
        published.retain(|(gateway, _)| gateways.contains(&gateway.address));
        let [mut core, mut hdfs] = site_files(name, &gateways);
        for (key, value) in self.security.properties(&published)? {
            let file = if key.starts_with("dfs.") { &mut hdfs } else { &mut core };
            file.properties.push((key.to_owned(), value));
        }
        for (number, address) in (1..).zip(&gateways) {
            let own = published
                .iter()
                .find(|(gateway, _)| gateway.address == *address);
            if let Some((scheme, address)) =
                own.and_then(|(_, settings)| settings.url.split_once("://"))
            {
                hdfs.properties.push((
                    format!("dfs.namenode.{scheme}-address.{name}.gateway{number}"),
                    address.to_owned(),
                ));
            }
        }
        let files = [core, hdfs];
        if let Some(dir) = &self.out {
            write(dir, &files, self.force)?;
        }
        if context.json {
            let files = files.iter().map(|file| (file.name.to_owned(), file.json()));
            return context.print_json(&json!({
                "default_fs": format!("hdfs://{name}"),
                "gateways": gateways,
                "files": files.collect::<Map<String, Value>>(),
                "dir": self.out.as_ref().map(|dir| dir.to_string_lossy()),
            }));
        }
        let titled = |file: &SiteFile| format!("==> {} <==\n{}", file.name, file.xml());
        context.print(&match &self.out {
            None => files.iter().map(titled).collect::<Vec<_>>().join("\n"),
            Some(dir) => format!(
                "wrote core-site.xml and hdfs-site.xml for hdfs://{name} with {}\n\
                 to use them: export HADOOP_CONF_DIR={}\n",
                counted(gateways.len() as u64, "gateway", "gateways"),
                std::path::absolute(dir)?.display()
            ),
        })
    }
}

fn site_files(name: &str, gateways: &[String]) -> [SiteFile; 2] {
    let ids: Vec<String> = (1..=gateways.len())
        .map(|n| format!("gateway{n}"))
        .collect();
    let mut hdfs = vec![
        ("dfs.nameservices".to_owned(), name.to_owned()),
        (format!("dfs.ha.namenodes.{name}"), ids.join(",")),
    ];
    for (id, address) in ids.iter().zip(gateways) {
        let key = format!("dfs.namenode.rpc-address.{name}.{id}");
        hdfs.push((key, address.clone()));
    }
    let failover = |key, value: &str| (format!("dfs.client.failover.{key}.{name}"), value.into());
    hdfs.push(failover("proxy.provider", PROXY_PROVIDER));
    // All gateways are active, so this spreads the clients over them.
    hdfs.push(failover("random.order", "true"));
    // Each killed gateway costs an idle stream one retry, and the default is 5. The limit also ends a write that
    // fails at every gateway, so it stays finite.
    let retries = "dfs.client.pipeline.recovery.max-retries";
    hdfs.push((retries.to_owned(), "100".to_owned()));
    [
        SiteFile {
            name: "core-site.xml",
            properties: vec![("fs.defaultFS".to_owned(), format!("hdfs://{name}"))],
        },
        SiteFile {
            name: "hdfs-site.xml",
            properties: hdfs,
        },
    ]
}

/// Writes the files, or none if that would replace other settings without `force`.
fn write(dir: &Path, files: &[SiteFile], force: bool) -> Result<()> {
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    for file in files {
        let path = dir.join(file.name);
        let is_same = std::fs::read(&path).is_ok_and(|old| old == file.xml().as_bytes());
        if path.exists() && !is_same && !force {
            bail!(
                "{} exists with other contents: replace it with --force, or omit --out and \
                 add the printed properties to it",
                path.display()
            );
        }
    }
    for file in files {
        let path = dir.join(file.name);
        durable::replace(&path, file.xml().as_bytes())
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

impl SiteFile {
    fn xml(&self) -> String {
        let mut xml = String::from("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<configuration>\n");
        for (name, value) in &self.properties {
            xml.push_str(&format!(
                "  <property>\n    <name>{}</name>\n    <value>{}</value>\n  </property>\n",
                escape(name),
                escape(value)
            ));
        }
        xml + "</configuration>\n"
    }

    fn json(&self) -> Value {
        self.properties.iter().cloned().collect()
    }
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_gateway_is_a_namenode_of_the_name_service() {
        let [core, hdfs] = site_files("prod", &["a:8020".into(), "<b>&:9".into()]);
        assert_eq!(core.json(), json!({ "fs.defaultFS": "hdfs://prod" }));
        let properties = hdfs.json();
        assert_eq!(properties["dfs.ha.namenodes.prod"], "gateway1,gateway2");
        let first = &properties["dfs.namenode.rpc-address.prod.gateway1"];
        assert_eq!(*first, "a:8020");
        assert!(hdfs.xml().contains("<value>&lt;b&gt;&amp;:9</value>"));
    }

    #[test]
    fn other_settings_are_replaced_only_by_force() {
        let dir = tempfile::tempdir().unwrap();
        let files = site_files("quarry", &["a:8020".into()]);
        let theirs = dir.path().join("hdfs-site.xml");
        std::fs::write(&theirs, "theirs").unwrap();
        assert!(write(dir.path(), &files, false).is_err());
        assert_eq!(std::fs::read_to_string(&theirs).unwrap(), "theirs");
        assert!(!dir.path().join("core-site.xml").exists());
        write(dir.path(), &files, true).unwrap();
        assert_eq!(std::fs::read_to_string(&theirs).unwrap(), files[1].xml());
        write(dir.path(), &files, false).unwrap();
    }
}
