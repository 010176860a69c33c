//! `quarry chown`: changes the owner and group.

use super::for_each;
use crate::context::Context;
use crate::error::UsageError;
use crate::files::owners::Owners;
use crate::files::walk::walk;
use crate::parse::path::{RemotePath, escaped};
use anyhow::Result;
use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::{Attr, FileKind, SetAttr};
use std::ffi::OsString;

/// Change the owner or group of files
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub struct Chown {
    /// Change directories and their contents recursively
    #[arg(short = 'R', long)]
    recursive: bool,
    /// Change a symbolic link itself instead of its target
    #[arg(short = 'h', long)]
    no_dereference: bool,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
    /// New owner and group: OWNER, OWNER:GROUP or :GROUP
    ///
    /// Each is a number or a name. Names are looked up in the cluster, and then on
    /// this machine. 'anna:' selects the user anna and her primary group.
    #[arg(value_name = "OWNER[:GROUP]", verbatim_doc_comment)]
    owner: String,
    /// Files in the cluster
    #[arg(required = true, value_name = "FILE")]
    paths: Vec<OsString>,
}

impl Chown {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        let (owner, group) = split(&self.owner)?;
        context
            .with_client(async |client| {
                let set = resolve(&Owners::of(client).await?, &owner, &group)?;
                let change = async |path: &[u8], attr: &Attr| {
                    let done = client.set_attr_inode(attr.inode, set.clone()).await;
                    done.map(drop)
                        .map_err(|error| error.context(escaped(path)).into())
                };
                for_each(context, &paths, async |path| {
                    let attr = match self.no_dereference {
                        true => client.lstat(path.bytes()).await?,
                        false => client.stat(path.bytes()).await?,
                    };
                    change(path.bytes(), &attr).await?;
                    match self.recursive && attr.kind == FileKind::Directory {
                        true => walk(context, client, path.bytes(), attr.inode, &change).await,
                        false => Ok(()),
                    }
                })
                .await
            })
            .await
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Owner {
    Number(Uid),
    Name(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Group {
    Number(Gid),
    Name(String),
    /// The owner's primary group.
    OfOwner,
}

fn split(text: &str) -> Result<(Option<Owner>, Option<Group>)> {
    let wrong = |what: String| Err(UsageError::new(what).into());
    let (owner, group) = match text.split_once(':') {
        Some((owner, group)) => (owner, Some(group)),
        None => (text, None),
    };
    let owner = match (owner, owner.parse()) {
        ("", _) => None,
        // chown(2) reserves this value for "leave unchanged".
        (_, Ok(Uid(u32::MAX))) => {
            return wrong(format!("invalid user '{owner}': this uid is reserved"));
        }
        (_, Ok(uid)) => Some(Owner::Number(uid)),
        (name, Err(_)) => Some(Owner::Name(name.to_owned())),
    };
    let group = match (group, &owner) {
        (None, Some(_)) => None,
        (Some(""), Some(Owner::Name(_))) => Some(Group::OfOwner),
        (Some(""), Some(Owner::Number(_))) => {
            return wrong(format!(
                "invalid owner '{text}': a numeric uid has no primary group; use a form such as 1000, 1000:100 or anna:"
            ));
        }
        (None | Some(""), None) => {
            return wrong(format!(
                "invalid owner '{text}': neither owner nor group is given; use a form such as 1000, anna:100 or :100"
            ));
        }
        (Some(name), _) => match name.parse() {
            Ok(Gid(u32::MAX)) => {
                return wrong(format!("invalid group '{name}': this gid is reserved"));
            }
            Ok(gid) => Some(Group::Number(gid)),
            Err(_) => Some(Group::Name(name.to_owned())),
        },
    };
    Ok((owner, group))
}

fn resolve(owners: &Owners, owner: &Option<Owner>, group: &Option<Group>) -> Result<SetAttr> {
    let (uid, primary) = match owner {
        None => (None, None),
        Some(Owner::Number(uid)) => (Some(*uid), None),
        Some(Owner::Name(name)) => owners.user(name).map(|(uid, gid)| (Some(uid), Some(gid)))?,
    };
    let gid = match group {
        None => None,
        Some(Group::Number(gid)) => Some(*gid),
        Some(Group::Name(name)) => Some(owners.group(name)?),
        Some(Group::OfOwner) => primary,
    };
    Ok(SetAttr {
        uid,
        gid,
        ..SetAttr::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_and_group_are_parsed() {
        assert_eq!(
            split("1000").unwrap(),
            (Some(Owner::Number(Uid(1000))), None)
        );
        assert_eq!(
            split("anna:100").unwrap(),
            (
                Some(Owner::Name("anna".into())),
                Some(Group::Number(Gid(100)))
            )
        );
        assert_eq!(
            split("anna:").unwrap(),
            (Some(Owner::Name("anna".into())), Some(Group::OfOwner))
        );
        assert_eq!(
            split(":100").unwrap(),
            (None, Some(Group::Number(Gid(100))))
        );
        assert_eq!(
            split(":lab").unwrap(),
            (None, Some(Group::Name("lab".into())))
        );
        for (bad, said) in [
            ("", "neither owner nor group"),
            (":", "neither owner nor group"),
            ("4294967295", "invalid user '4294967295'"),
            ("1:4294967295", "invalid group '4294967295'"),
            ("5:", "'5:': a numeric uid has no primary group"),
        ] {
            let error = split(bad).unwrap_err();
            assert!(error.to_string().contains(said), "{error}");
        }
    }
}
