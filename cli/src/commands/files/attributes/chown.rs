//! `quarry chown`: changes the owner and group.

use crate::context::Context;
use crate::error::UsageError;
use crate::files::attributes::{Change, ChangeFlags, reference_attr};
use crate::files::owners::{Owners, owner_and_group};
use crate::files::verbose::quoted;
use crate::parse::path::RemotePath;
use anyhow::Result;
use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::{Attr, SetAttr};
use std::ffi::OsString;

/// Change the owner or group of files
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true, args_override_self = true)]
pub struct Chown {
    #[command(flatten)]
    flags: OwnerFlags,
    /// New owner and group: OWNER, OWNER:GROUP or :GROUP
    ///
    /// Each is a number or a name. Names are looked up in the cluster, and then on
    /// this machine. 'anna:' selects the user anna and her primary group.
    #[arg(value_name = "OWNER[:GROUP]", verbatim_doc_comment)]
    owner: OsString,
    /// Files in the cluster
    #[arg(required_unless_present = "reference", value_name = "FILE")]
    paths: Vec<OsString>,
}

/// The flags of `chown` and `chgrp`.
#[derive(Debug, clap::Args)]
pub struct OwnerFlags {
    #[command(flatten)]
    change: ChangeFlags,
    /// Change a symbolic link itself instead of its target
    #[arg(
        short = 'h',
        long,
        visible_short_alias = 'P',
        overrides_with = "dereference"
    )]
    no_dereference: bool,
    /// Change the target of a symbolic link that is given as an operand, which is the default
    #[arg(short = 'H', long)]
    dereference: bool,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
}

impl Chown {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        self.flags
            .run(context, &self.owner, &self.paths, false)
            .await
    }
}

impl OwnerFlags {
    /// Changes the files. `first` is the new owner or group, or with `--reference` one more file.
    ///
    /// # Errors
    /// The owner or group is unknown, or a file cannot be changed.
    pub async fn run(
        &self,
        context: &Context,
        first: &OsString,
        paths: &[OsString],
        only_group: bool,
    ) -> Result<()> {
        let mut paths = RemotePath::parse_all(paths)?;
        let reference = self.change.reference()?;
        let (owner, group) = match &reference {
            Some(_) => {
                paths.insert(0, RemotePath::parse(first)?);
                (None, None)
            }
            None if only_group => (None, Some(parse_group(&first.to_string_lossy())?)),
            None => split(&first.to_string_lossy())?,
        };
        context
            .with_client(async |client| {
                let owners = Owners::of(client).await?;
                let mut set = resolve(&owners, &owner, &group)?;
                if let Some(reference) = &reference {
                    let attr = reference_attr(client, reference).await?;
                    (set.uid, set.gid) = ((!only_group).then_some(attr.uid), Some(attr.gid));
                }
                let change = NewOwner { set, owners };
                let follow = !self.no_dereference;
                self.change
                    .apply(context, client, &paths, follow, &change)
                    .await
            })
            .await
    }
}

struct NewOwner {
    set: SetAttr,
    owners: Owners,
}

impl Change for NewOwner {
    fn set(&self, _old: &Attr) -> Option<SetAttr> {
        Some(self.set.clone())
    }

    fn describe(&self, path: &[u8], old: &Attr, new: &Attr) -> (bool, String) {
        let text = |attr: &Attr| {
            let (user, group) = owner_and_group(Some(&self.owners), attr);
            match (self.set.uid, self.set.gid) {
                (None, _) => group,
                (_, None) => user,
                _ => format!("{user}:{group}"),
            }
        };
        let what = self.set.uid.map_or("group", |_| "ownership");
        let path = quoted(path);
        let from = text(old);
        let to = text(new);
        if from == to {
            (false, format!("{what} of {path} retained as {to}"))
        } else {
            (
                true,
                format!("changed {what} of {path} from {from} to {to}"),
            )
        }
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
        (Some(name), _) => Some(parse_group(name)?),
    };
    Ok((owner, group))
}

fn parse_group(name: &str) -> Result<Group> {
    let reason = match name.parse() {
        Ok(Gid(u32::MAX)) => "this gid is reserved",
        Ok(gid) => return Ok(Group::Number(gid)),
        Err(_) if name.is_empty() => "expected a name or a number",
        Err(_) => return Ok(Group::Name(name.to_owned())),
    };
    Err(UsageError::new(format!("invalid group '{name}': {reason}")).into())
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
