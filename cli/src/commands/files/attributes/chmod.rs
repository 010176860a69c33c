//! `quarry chmod`: changes permissions.

use crate::context::Context;
use crate::error::UsageError;
use crate::files::attributes::{Change, ChangeFlags, reference_attr};
use crate::files::verbose::quoted;
use crate::os::umask::umask;
use crate::output::format::mode_text;
use crate::parse::mode::{ModeChange, parse_mode};
use crate::parse::path::RemotePath;
use anyhow::Result;
use clap::builder::{OsStringValueParser, TypedValueParser};
use quarry_common::wire::meta::{Attr, FileKind, SetAttr};
use std::ffi::OsString;

/// Change file permissions
#[derive(Debug, clap::Args)]
#[command(
    args_override_self = true,
    override_usage = "quarry chmod [OPTIONS] <MODE> <FILE>...\n       quarry chmod [OPTIONS] --reference <FILE> <FILE>..."
)]
pub struct Chmod {
    #[command(flatten)]
    flags: ChangeFlags,
    /// New mode, octal (644) or symbolic (u+x or go-w,a+r)
    #[arg(value_parser = OsStringValueParser::new().try_map(First::parse), allow_hyphen_values = true)]
    mode: First,
    /// Files in the cluster
    #[arg(required_unless_present = "reference", value_name = "FILE")]
    paths: Vec<OsString>,
}

/// The first operand, which is a file if `--reference` gives the mode.
#[derive(Clone, Debug)]
enum First {
    Mode(ModeChange),
    Path(RemotePath),
}

impl First {
    fn parse(typed: OsString) -> Result<First, String> {
        match RemotePath::parse(&typed) {
            Ok(path) => Ok(First::Path(path)),
            Err(_) => parse_mode(&typed.to_string_lossy()).map(First::Mode),
        }
    }
}

impl Chmod {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let mut paths = RemotePath::parse_all(&self.paths)?;
        // The mode, or the file to take it from.
        let source = match (self.mode, self.flags.reference()?) {
            (First::Mode(mode), None) => First::Mode(mode),
            (First::Path(path), Some(reference)) => {
                paths.insert(0, path);
                First::Path(reference)
            }
            (First::Mode(_), Some(_)) => {
                return Err(UsageError::new("give either a mode or --reference, not both").into());
            }
            (First::Path(path), None) => {
                let shown = path.shown();
                let text =
                    format!("invalid mode '{shown}': give a mode such as 644 before the files");
                return Err(UsageError::new(text).into());
            }
        };
        let umask = umask();
        context
            .with_client(async |client| {
                let mode = match source {
                    First::Mode(mode) => mode,
                    First::Path(reference) => ModeChange::Exact {
                        mode: reference_attr(client, &reference).await?.mode,
                        keeps_set_id: false,
                    },
                };
                let change = NewPermissions { mode, umask };
                self.flags
                    .apply(context, client, &paths, true, &change)
                    .await
            })
            .await
    }
}

struct NewPermissions {
    mode: ModeChange,
    umask: u16,
}

impl Change for NewPermissions {
    fn set(&self, old: &Attr) -> Option<SetAttr> {
        let is_directory = old.kind == FileKind::Directory;
        // A symbolic link has no permissions of its own.
        (old.kind != FileKind::Symlink).then(|| SetAttr {
            mode: Some(self.mode.apply(old.mode, is_directory, self.umask)),
            ..SetAttr::default()
        })
    }

    fn describe(&self, path: &[u8], old: &Attr, new: &Attr) -> (bool, String) {
        let text = |attr: &Attr| {
            format!(
                "{:04o} ({})",
                attr.mode,
                &mode_text(attr.kind, attr.mode)[1..]
            )
        };
        let path = quoted(path);
        let from = text(old);
        let to = text(new);
        if from == to {
            (false, format!("mode of {path} retained as {to}"))
        } else {
            (true, format!("mode of {path} changed from {from} to {to}"))
        }
    }
}
