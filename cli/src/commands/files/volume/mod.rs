//! `quarry volume`: manages block volumes.

mod list;
mod size;

use self::size::NewSize;
use crate::commands::for_each;
use crate::commands::history::snapshot::default_name;
use crate::context::Context;
use crate::error::UsageError;
use crate::os::umask::new_mode;
use crate::output::format::human;
use crate::parse::path::{RemotePath, escaped, json_object};
use anyhow::{Result, bail};
use quarry_client::{Client, VolumeAccess};
use quarry_common::Code;
use quarry_common::wire::meta::Attr;
use serde_json::{Value, json};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

/// A volume holds a whole file system, so other users get no access by default.
const VOLUME_MODE: u16 = 0o660;
const SNAPSHOT_MODE: u16 = 0o440;

/// Create, list, resize, snapshot, clone and remove block volumes
///
/// A volume is a sparse file that 'quarry gateway nbd' exports under its path. It takes space only
/// for what was written to it, and has one writer at a time.
#[derive(Debug, clap::Args)]
pub struct Volume {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Create an empty volume, and any missing parent directories
    Create {
        /// The volume's path in the cluster
        path: OsString,
        /// The size, such as 512M or 20G
        #[arg(short, long, value_parser = size::parse)]
        size: u64,
    },
    /// List volumes and their snapshots
    ///
    /// This searches the whole tree, so name a directory if the cluster has many files.
    #[command(alias = "ls")]
    List {
        /// A directory or a volume in the cluster
        #[arg(default_value = "/")]
        path: OsString,
    },
    /// Change the size of a volume that is not in use
    Resize {
        /// The volume's path in the cluster
        path: OsString,
        /// The new size, such as 30G, or +10G to grow by that much
        #[arg(short, long, value_parser = NewSize::parse)]
        size: NewSize,
        /// Allow a smaller size, which destroys the data beyond it
        #[arg(long)]
        shrink: bool,
    },
    /// Keep the present contents of a volume as the read-only volume PATH@NAME
    ///
    /// No data is copied. The volume may be in use: the snapshot then has every flushed write, like
    /// a disk after a power cut.
    Snapshot {
        /// The volume's path in the cluster
        path: OsString,
        /// The snapshot's name [default: the current time]
        name: Option<OsString>,
    },
    /// Create a writable copy of a volume, a snapshot or a raw image, without copying data
    ///
    /// The copy is independent: either one can be written or removed.
    Clone {
        /// A file in the cluster, such as /vm/disk, /vm/disk@monday or /vm/.snapshot/monday/disk
        source: OsString,
        /// The new volume's path; missing parent directories are created
        destination: OsString,
    },
    /// Remove volumes or snapshots that are not in use
    ///
    /// The snapshots and clones of a volume stay. 'quarry undelete' restores a removed volume.
    #[command(alias = "rm")]
    Remove {
        /// Paths in the cluster
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<OsString>,
    },
}

impl Volume {
    /// Runs the command.
    ///
    /// # Errors
    /// The volume is missing or in use, its new name is taken, or a request fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        match self.action {
            Action::Create { path, size } => {
                let path = RemotePath::parse(&path)?;
                let create = async |client: &Client| {
                    create_parents(client, &path).await?;
                    let made = client.create_volume(path.bytes(), size, new_mode(VOLUME_MODE));
                    anyhow::Ok(made.await?)
                };
                let attr = context.with_client(create).await?;
                report(context, "Created", &path, &attr)
            }
            Action::List { path } => list::run(context, &RemotePath::parse(&path)?).await,
            Action::Resize { path, size, shrink } => {
                let path = RemotePath::parse(&path)?;
                let work = async |client: &Client| resize(client, &path, size, shrink).await;
                let attr = context.with_client(work).await?;
                report(context, "Resized", &path, &attr)
            }
            Action::Snapshot { path, name } => {
                let source = RemotePath::parse(&path)?;
                let now = || default_name(&jiff::ZonedDateTime::now());
                let name = name.map_or_else(now, OsString::into_vec);
                let path = snapshot_path(&source, &name)?;
                clone(context, &source, &path, SNAPSHOT_MODE).await
            }
            Action::Clone {
                source,
                destination,
            } => {
                let source = RemotePath::parse(&source)?;
                let destination = RemotePath::parse(&destination)?;
                clone(context, &source, &destination, VOLUME_MODE).await
            }
            Action::Remove { paths } => remove(context, &RemotePath::parse_all(&paths)?).await,
        }
    }
}

/// Returns the JSON of a volume.
fn json_of(path: &[u8], attr: &Attr) -> Value {
    let fields = json!({
        "size": attr.size,
        "stored": attr.stored,
        "read_only": is_read_only(attr),
    });
    json_object(&[("path", path)], fields)
}

fn is_read_only(attr: &Attr) -> bool {
    attr.mode & 0o222 == 0
}

fn report(context: &Context, verb: &str, path: &RemotePath, attr: &Attr) -> Result<()> {
    if context.json {
        return context.print_json(&json_of(path.bytes(), attr));
    }
    let path = path.shown();
    let size = human(attr.size);
    context.print(&format!("{verb} {path} ({size}).\n"))
}

async fn create_parents(client: &Client, path: &RemotePath) -> Result<()> {
    let path = path.trimmed();
    if let Some(slash @ 1..) = path.iter().rposition(|byte| *byte == b'/') {
        client.mkdir_all(&path[..slash], new_mode(0o777)).await?;
    }
    Ok(())
}

fn snapshot_path(volume: &RemotePath, name: &[u8]) -> Result<RemotePath> {
    if name.is_empty() || name.contains(&b'/') || name.contains(&b'@') {
        let name = escaped(name);
        let text = format!("invalid snapshot name '{name}': expected a name without '/' and '@'");
        return Err(UsageError::new(text).into());
    }
    RemotePath::from_bytes([volume.trimmed(), b"@", name].concat())
}

async fn resize(client: &Client, path: &RemotePath, size: NewSize, shrink: bool) -> Result<Attr> {
    let volume = client.open_volume(path.bytes(), VolumeAccess::Write);
    let volume = volume.await?;
    let old = volume.size();
    let new = size.of(volume.size());
    if new < old && !shrink {
        volume.close().await?;
        bail!(
            "{}: shrinking from {} to {} destroys the data beyond the new size: shrink the file system on the \
             volume first, and then pass --shrink",
            path.shown(),
            human(old),
            human(new)
        );
    }
    Ok(volume.resize(new).await?)
}

async fn clone(context: &Context, from: &RemotePath, to: &RemotePath, mode: u16) -> Result<()> {
    let work = async |client: &Client| {
        let mode = new_mode(mode);
        match client.clone_volume(from.bytes(), to.bytes(), mode).await {
            Err(error) if error.code == Code::NotFound => {}
            cloned => return anyhow::Ok(cloned?),
        }
        // Create no directories for a source that does not exist.
        let source = client.for_path(from.bytes()).await?;
        source.stat(from.bytes()).await?;
        create_parents(client, to).await?;
        Ok(client.clone_volume(from.bytes(), to.bytes(), mode).await?)
    };
    let attr = context.with_client(work).await?;
    report(context, "Created", to, &attr)
}

async fn remove(context: &Context, paths: &[RemotePath]) -> Result<()> {
    let mut removed: Vec<RemotePath> = Vec::new();
    let work = async |client: &Client| {
        for_each(context, paths, async |path| {
            client.remove_volume(path.bytes()).await?;
            removed.push(path.clone());
            Ok(())
        })
        .await
    };
    let done = context.with_client(work).await;
    if !context.json {
        let line = |path: &RemotePath| format!("Removed {}.\n", path.shown());
        context.print(&removed.iter().map(line).collect::<String>())?;
    } else if !removed.is_empty() {
        let object = |path: &RemotePath| json_object(&[("path", path.bytes())], json!({}));
        context.print_json(&removed.iter().map(object).collect::<Value>())?;
    }
    done
}
