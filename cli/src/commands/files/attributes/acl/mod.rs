//! `quarry acl`: shows and changes POSIX access control lists.

mod text;

use crate::commands::for_each;
use crate::context::Context;
use crate::error::UsageError;
use crate::files::glob::expand_at;
use crate::files::owners::{Owners, owner_and_group};
use crate::files::walk::walk;
use crate::parse::at::At;
use crate::parse::path::{RemotePath, escaped, json_object};
use anyhow::Result;
use clap::Subcommand;
use quarry_client::{AclChange, AclEntry, Acls, Client};
use quarry_common::acl::Entry;
use quarry_common::wire::meta::{Attr, FileKind};
use serde_json::{Value, json};
use std::cell::RefCell;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

/// Show and change access control lists, as getfacl and setfacl do
#[derive(Debug, clap::Args)]
pub struct Acl {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Print the ACLs of files
    Get(Get),
    /// Add entries, or change their permissions (setfacl -m)
    #[command(alias = "add", alias = "modify")]
    Set(Edit),
    /// Remove entries (setfacl -x)
    Remove(Edit),
    /// Replace the whole list (setfacl --set)
    Replace(Edit),
    /// Remove all entries but those of the mode, and the default ACL (setfacl -b)
    Clear {
        /// Remove only the default ACL (setfacl -k)
        #[arg(short, long)]
        default: bool,
        #[command(flatten)]
        recursion: Recursion,
        /// Files in the cluster
        #[arg(required = true, value_name = "FILE")]
        paths: Vec<OsString>,
    },
}

#[derive(Debug, clap::Args)]
struct Recursion {
    /// Include everything below directories, except symbolic links
    #[arg(short = 'R', long, short_alias = 'r')]
    recursive: bool,
}

#[derive(Debug, clap::Args)]
struct Get {
    /// Print numbers instead of the names of users and groups
    #[arg(short, long)]
    numeric: bool,
    /// Print only the entries
    #[arg(short = 'c', long)]
    omit_header: bool,
    #[command(flatten)]
    recursion: Recursion,
    #[command(flatten)]
    at: At,
    /// Files in the cluster
    #[arg(required = true, value_name = "FILE")]
    paths: Vec<OsString>,
}

#[derive(Debug, clap::Args)]
struct Edit {
    /// Apply all entries to the default ACL, which new files inherit
    #[arg(short, long)]
    default: bool,
    #[command(flatten)]
    recursion: Recursion,
    /// Entries such as user:anna:rw,group:staff:rX,default:other::-, and files in the cluster
    #[arg(required = true, num_args = 2.., value_names = ["ENTRIES", "FILE"])]
    operands: Vec<OsString>,
}

impl Acl {
    /// Runs the command.
    ///
    /// # Errors
    /// An entry is invalid, or a request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let (edit, change): (Edit, fn(Vec<AclEntry>) -> AclChange) = match self.action {
            Action::Get(get) => return Box::pin(get.run(context)).await,
            Action::Set(edit) => (edit, AclChange::Modify),
            Action::Remove(edit) => (edit, AclChange::Remove),
            Action::Replace(edit) => (edit, AclChange::Replace),
            Action::Clear {
                default,
                recursion,
                paths,
            } => {
                let paths = RemotePath::parse_all(&paths)?;
                let change =
                    |_: &Attr| if default { AclChange::ClearDefault } else { AclChange::Clear };
                let clear =
                    async |client: &Client| recursion.change(context, client, &paths, change).await;
                return Box::pin(context.with_client(clear)).await;
            }
        };
        Box::pin(edit.run(context, change)).await
    }
}

impl Recursion {
    /// Calls `each` for every file that the operands select.
    async fn visit(
        &self,
        context: &Context,
        (client, at): (&Client, &At),
        paths: &[RemotePath],
        each: impl AsyncFn(&Client, &[u8], &Attr) -> Result<()>,
    ) -> Result<()> {
        let paths = expand_at(client, at, paths).await?;
        for_each(context, &paths, async |path| {
            let client = at.client(client, path).await?;
            let attr = client.stat(path.bytes()).await?;
            each(&client, path.bytes(), &attr).await?;
            let below = async |path: &[u8], attr: &Attr| match attr.kind {
                FileKind::Symlink => Ok(()),
                _ => each(&client, path, attr).await,
            };
            if self.recursive && attr.kind == FileKind::Directory {
                walk(context, &client, path.bytes(), attr.inode, &below).await
            } else {
                Ok(())
            }
        })
        .await
    }

    async fn change(
        &self,
        context: &Context,
        client: &Client,
        paths: &[RemotePath],
        change: impl Fn(&Attr) -> AclChange,
    ) -> Result<()> {
        let each = async |client: &Client, path: &[u8], attr: &Attr| {
            let changed = client.change_acls(attr, &change(attr)).await;
            Ok(changed.map_err(|error| error.context(escaped(path)))?)
        };
        self.visit(context, (client, &At::default()), paths, each)
            .await
    }
}

impl Edit {
    async fn run(self, context: &Context, change: fn(Vec<AclEntry>) -> AclChange) -> Result<()> {
        // Paths are absolute, so the entries may stand before or after them.
        let is_path =
            |word: &OsString| word.as_bytes().starts_with(b"/") || RemotePath::is_url(word);
        let (paths, entries): (Vec<_>, Vec<_>) = self.operands.into_iter().partition(is_path);
        let ([entries], false) = (entries.as_slice(), paths.is_empty()) else {
            let text = "expected one list of entries, separated by commas, and absolute paths";
            return Err(UsageError::new(text).into());
        };
        let paths = RemotePath::parse_all(&paths)?;
        let needs_permissions = !matches!(change(Vec::new()), AclChange::Remove(_));
        context
            .with_client(async |client| {
                let owners = Owners::of(client).await?;
                let typed = text::parse(
                    &entries.to_string_lossy(),
                    self.default,
                    needs_permissions,
                    &owners,
                )?;
                let change = |attr: &Attr| {
                    let is_directory = attr.kind == FileKind::Directory;
                    let is_executable = is_directory || attr.mode & 0o111 != 0;
                    let entries = typed.iter().map(|one| one.resolve(is_executable));
                    // In a tree, default entries are meant for its directories.
                    let applies = |one: &AclEntry| {
                        is_directory || !one.is_default || !self.recursion.recursive
                    };
                    change(entries.filter(applies).collect())
                };
                self.recursion.change(context, client, &paths, change).await
            })
            .await
    }
}

impl Get {
    async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        let objects = RefCell::new(Vec::new());
        let all = context.with_client(async |client| {
            let owners = if self.numeric {
None
} else {
Some(Owners::of(client).await?)
};
            let each = async |client: &Client, path: &[u8], attr: &Attr| {
                let acls = client.acls(attr).await;
                let acls = acls.map_err(|error| error.context(escaped(path)))?;
                if !context.json {
                    return context.print(&self.text(path, attr, &acls, owners.as_ref()));
                }
                let list = |acl| entries_json(acl, owners.as_ref());
                let fields = json!({ "access": list(&acls.access), "default": acls.default.as_ref().map(list) });
                objects.borrow_mut().push(json_object(&[("path", path)], fields));
                Ok(())
            };
            self.recursion.visit(context, (client, &self.at), &paths, each).await
        });
        let result = all.await;
        if context.json {
            context.print_json(&Value::Array(objects.take()))?;
        }
        result
    }

    fn text(&self, path: &[u8], attr: &Attr, acls: &Acls, owners: Option<&Owners>) -> String {
        let (owner, group) = owner_and_group(owners, attr);
        let header = if self.omit_header {
            String::new()
        } else {
            format!(
                "# file: {}\n# owner: {owner}\n# group: {group}\n",
                escaped(path)
            )
        };
        let access = text::lines(&acls.access, "", owners);
        let default = acls
            .default
            .as_ref()
            .map(|acl| text::lines(acl, "default:", owners));
        format!("{header}{access}{}\n", default.unwrap_or_default())
    }
}

fn entries_json(acl: &quarry_common::acl::Acl, owners: Option<&Owners>) -> Value {
    let object = |entry: &Entry| {
        let (tag, name) = text::subject(entry.whose, owners);
        json!({
            "type": tag,
            "name": name,
            "permissions": text::permissions(entry.may),
            "effective": text::permissions(text::effective(acl, entry)),
        })
    };
    acl.entries().iter().map(object).collect()
}
