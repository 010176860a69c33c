//! `quarry stat`: prints the attributes of files.

use super::for_each;
use super::ls::{JsonList, attr_json};
use crate::context::Context;
use crate::files::owners::{Owners, owner_and_group};
use crate::output::format::{kind_word, mode_text, rfc3339};
use crate::parse::at::At;
use crate::parse::path::{RemotePath, escaped};
use anyhow::Result;
use quarry_common::wire::meta::{Attr, FileKind};
use std::ffi::OsString;
use std::fmt::Write;

/// Show file attributes
#[derive(Debug, clap::Args)]
pub struct Stat {
    /// Follow symbolic links
    #[arg(short = 'L', long)]
    dereference: bool,
    #[command(flatten)]
    at: At,
    /// Files in the cluster
    #[arg(required = true, value_name = "FILE")]
    paths: Vec<OsString>,
}

impl Stat {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        let mut json = JsonList::new(context.json);
        let done = context
            .with_client(async |client| {
                let owners = Owners::of(client).await?;
                for_each(context, &paths, async |path| {
                    let client = self.at.client(client, path).await?;
                    let attr = match self.dereference {
                        true => client.stat(path.bytes()).await?,
                        false => client.lstat(path.bytes()).await?,
                    };
                    let target = match attr.kind {
                        FileKind::Symlink => Some(client.read_link(path.bytes()).await?),
                        _ => None,
                    };
                    if context.json {
                        let mut value = attr_json(path.bytes(), &attr, target.as_deref());
                        owners.add_to_json(&mut value, &attr);
                        return json.add(&value);
                    }
                    context.print(&text(path.bytes(), &attr, target.as_deref(), &owners))
                })
                .await
            })
            .await;
        json.end()?;
        done
    }
}

fn text(path: &[u8], attr: &Attr, target: Option<&[u8]>, owners: &Owners) -> String {
    let mut text = String::new();
    let mut line = |word: &str, value: String| {
        // Writing to a String cannot fail.
        writeln!(text, "{word:>8}: {value}").ok();
    };
    let arrow = target.map_or(String::new(), |target| format!(" -> {}", escaped(target)));
    line("File", format!("{}{arrow}", escaped(path)));
    line("Kind", kind_word(attr.kind).replace('_', " "));
    line("Inode", format!("{}   Links: {}", attr.inode, attr.links));
    line("Size", format!("{}   Stored: {}", attr.size, attr.stored));
    let (user, group) = owner_and_group(Some(owners), attr);
    line(
        "Mode",
        format!(
            "{:04o} {}   Owner: {user}:{group} ({}:{})",
            attr.mode,
            mode_text(attr.kind, attr.mode),
            attr.uid,
            attr.gid
        ),
    );
    if matches!(attr.kind, FileKind::CharDevice | FileKind::BlockDevice) {
        let (major, minor) = (
            rustix::fs::major(attr.device),
            rustix::fs::minor(attr.device),
        );
        line("Device", format!("{major},{minor}"));
    }
    line("Modified", rfc3339(attr.mtime));
    line("Changed", rfc3339(attr.ctime));
    line("Accessed", rfc3339(attr.atime));
    line("Born", rfc3339(attr.btime));
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::{Gid, InodeId, Uid};

    #[test]
    fn every_attribute_is_shown_and_names_are_escaped() {
        let attr = Attr {
            inode: InodeId(0x2a),
            kind: FileKind::Symlink,
            mode: 0o777,
            uid: Uid(7),
            gid: Gid(8),
            size: 3,
            stored: 3,
            links: 1,
            ..Attr::default()
        };
        let text = text(
            b"/a\n",
            &attr,
            Some(b"b\xff"),
            &Owners::new(Vec::new(), vec![("lab".into(), Gid(8))]),
        );
        for part in [
            "/a\\n -> b\\xff",
            "i2a",
            "0777 lrwxrwxrwx",
            ":lab (7:8)",
            "1970-01-01T00:00:00Z",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
        let object = attr_json(b"/a\xff", &attr, None);
        assert_eq!(object["mode"], "0777");
        assert_eq!(object["path_base64"], "L2H/");
    }
}
