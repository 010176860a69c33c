//! `quarry xattr`: reads and changes extended attributes.

use crate::context::Context;
use crate::parse::at::At;
use crate::parse::path::{RemotePath, json_object};
use anyhow::Result;
use clap::Subcommand;
use quarry_common::wire::meta::XattrMode;
use serde_json::json;
use std::ffi::OsString;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;

/// Manage extended attributes
#[derive(Debug, clap::Args)]
pub struct Xattr {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Print the raw value of an attribute
    Get {
        #[command(flatten)]
        at: At,
        /// File in the cluster
        file: OsString,
        /// Attribute name, such as user.colour
        name: OsString,
    },
    /// Set an attribute
    Set {
        /// File in the cluster
        file: OsString,
        /// Attribute name, such as user.colour
        name: OsString,
        /// Attribute value, up to 64 KiB
        value: OsString,
        /// Fail if the attribute already exists
        #[arg(long, conflicts_with = "replace")]
        create: bool,
        /// Fail if the attribute does not exist
        #[arg(long)]
        replace: bool,
    },
    /// List the names of all attributes
    List {
        #[command(flatten)]
        at: At,
        /// File in the cluster
        file: OsString,
    },
    /// Remove an attribute
    Remove {
        /// File in the cluster
        file: OsString,
        /// Attribute name, such as user.colour
        name: OsString,
    },
}

impl Xattr {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        match self.action {
            Action::Get { at, file, name } => {
                let path = RemotePath::parse(&file)?;
                let get = async |client: &quarry_client::Client| {
                    let client = at.client(client, &path).await?;
                    Ok(client.get_xattr(path.bytes(), name.as_bytes()).await?)
                };
                let value = context.with_client(get).await?;
                if context.json {
                    let bytes = [("name", name.as_bytes()), ("value", &value[..])];
                    return context.print_json(&json_object(&bytes, json!({})));
                }
                let mut out = std::io::stdout().lock();
                out.write_all(&value)?;
                if context.terminal {
                    out.write_all(b"\n")?;
                }
                Ok(out.flush()?)
            }
            Action::Set {
                file,
                name,
                value,
                create,
                replace,
            } => {
                let path = RemotePath::parse(&file)?;
                let mode = match (create, replace) {
                    (true, _) => XattrMode::Create,
                    (false, true) => XattrMode::Replace,
                    (false, false) => XattrMode::Set,
                };
                context
                    .with_client(async |client| {
                        let (name, value) = (name.as_bytes(), value.as_bytes());
                        Ok(client.set_xattr(path.bytes(), name, value, mode).await?)
                    })
                    .await
            }
            Action::List { at, file } => {
                let path = RemotePath::parse(&file)?;
                let list = async |client: &quarry_client::Client| {
                    let client = at.client(client, &path).await?;
                    Ok(client.list_xattr(path.bytes()).await?)
                };
                let names = context.with_client(list).await?;
                if context.json {
                    let object = |name: &Vec<u8>| json_object(&[("name", name)], json!({}));
                    return context.print_json(&names.iter().map(object).collect());
                }
                let mut out = std::io::stdout().lock();
                for name in &names {
                    out.write_all(&context.name(name))?;
                    out.write_all(b"\n")?;
                }
                Ok(out.flush()?)
            }
            Action::Remove { file, name } => {
                let path = RemotePath::parse(&file)?;
                context
                    .with_client(async |client| {
                        Ok(client.remove_xattr(path.bytes(), name.as_bytes()).await?)
                    })
                    .await
            }
        }
    }
}
