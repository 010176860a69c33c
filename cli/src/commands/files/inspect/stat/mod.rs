//! `quarry stat`: prints the attributes of files.

mod format;

use super::ls::{JsonList, attr_json};
use crate::commands::for_each;
use crate::context::Context;
use crate::error::UsageError;
use crate::files::glob::expand_at;
use crate::files::owners::{Owners, owner_and_group};
use crate::output::format::{kind_word, mode_text, rfc3339};
use crate::parse::at::At;
use crate::parse::path::{RemotePath, escaped};
use anyhow::Result;
use format::{Format, Subject};
use quarry_common::wire::meta::{Attr, FileKind, FileVersion};
use std::ffi::OsString;
use std::fmt::Write;
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt;

/// Show file attributes
#[derive(Debug, clap::Args)]
#[command(args_override_self = true)]
pub struct Stat {
    /// Follow symbolic links
    #[arg(short = 'L', long)]
    dereference: bool,
    /// Print FORMAT and a newline for each file
    ///
    /// FORMAT takes these directives of stat(1), with widths as in %-8U or %04a:
    ///   %n name     %N quoted name and link target   %F type   %i inode
    ///   %s size     %b blocks of %B bytes in use     %h number of links
    ///   %a %A %f    mode in octal, as text, and with the type in hexadecimal
    ///   %u %U %g %G owner and group, as number and name
    ///   %t %T       major and minor device number in hexadecimal
    ///   %x %y %z %w time of access, modification, change and birth
    ///   %X %Y %Z %W the same in seconds since 1970; %.9Y adds nanoseconds
    /// It also takes %v, the version that 'quarry txn' compares.
    #[arg(short = 'c', long, overrides_with = "printf", verbatim_doc_comment)]
    format: Option<OsString>,
    /// Like --format, but interpret backslash escapes and add no newline
    #[arg(long, value_name = "FORMAT")]
    printf: Option<OsString>,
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
        let format = match (&self.format, &self.printf) {
            (Some(text), _) => Some(Format::line(text.as_bytes())?),
            (_, Some(text)) => Some(Format::printf(text.as_bytes())?),
            _ => None,
        };
        if format.is_some() && context.json {
            return Err(UsageError::new("give either --json or a format, not both").into());
        }
        let mut json = JsonList::new(context.json);
        let done = context
            .with_client(async |client| {
                let owners = Owners::of(client).await?;
                let paths = expand_at(client, &self.at, &paths).await?;
                for_each(context, &paths, async |path| {
                    let client = self.at.client(client, path).await?;
                    let attr = if self.dereference {
                        client.stat(path.bytes()).await?
                    } else {
                        client.lstat(path.bytes()).await?
                    };
                    let target = match attr.kind {
                        FileKind::Symlink => Some(client.read_link(path.bytes()).await?),
                        _ => None,
                    };
                    if let Some(format) = &format {
                        let text = format.render(&Subject {
                            name: &context.name(path.bytes()),
                            path: path.bytes(),
                            attr: &attr,
                            target: target.as_deref(),
                            owners: &owners,
                        });
                        let mut out = std::io::stdout().lock();
                        out.write_all(&text)?;
                        return Ok(out.flush()?);
                    }
                    #[cfg(feature = "s3")]
                    let quarry_s3::Summary { public, expiry } =
                        Box::pin(quarry_s3::Summary::of(&client, path.bytes(), &attr)).await?;
                    #[cfg(not(feature = "s3"))]
                    let [public, expiry] = <[Vec<String>; 2]>::default();
                    let settings = [
                        ("s3_public", "Public", public),
                        ("s3_expiry", "Expires", expiry),
                    ];
                    let settings = settings.into_iter().filter(|(.., all)| !all.is_empty());
                    if context.json {
                        let mut value = attr_json(path.bytes(), &attr, target.as_deref());
                        owners.add_to_json(&mut value, &attr);
                        for (key, _, all) in settings {
                            value[key] = all.into();
                        }
                        return json.add(&value);
                    }
                    let mut text = text(path.bytes(), &attr, target.as_deref(), &owners);
                    for (_, word, all) in settings {
                        text.extend(all.iter().map(|one| format!("{word:>8}: by S3 {one}\n")));
                    }
                    context.print(&text)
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
    line("Version", FileVersion::of(attr).to_string());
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
        let major = rustix::fs::major(attr.device);
        let minor = rustix::fs::minor(attr.device);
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
