//! `quarry checksum`: prints digests of files in the format of sha256sum(1).

use crate::commands::for_each;
use crate::context::Context;
use crate::files::excerpt::Contents;
use crate::files::glob::expand_at;
use crate::files::walk::walk;
use crate::parse::at::At;
use crate::parse::path::{RemotePath, escaped, json_object};
use anyhow::{Result, bail, ensure};
use aws_lc_rs::digest;
use md5::Digest;
use quarry_client::{Client, Piece};
use quarry_common::wire::meta::{Attr, FileKind};
use serde_json::{Value, json};
use std::cell::RefCell;
use std::ffi::OsString;

/// Print checksums of files, as sha256sum does
#[derive(Debug, clap::Args)]
pub struct Checksum {
    /// Hash function
    #[arg(short, long, value_enum, ignore_case = true, default_value_t = Algorithm::Sha256)]
    algorithm: Algorithm,
    /// Include the regular files below directories
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    #[command(flatten)]
    at: At,
    /// Files in the cluster
    #[arg(required = true, value_name = "FILE")]
    paths: Vec<OsString>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Algorithm {
    Md5,
    #[value(alias = "sha-1")]
    Sha1,
    #[value(alias = "sha-256")]
    Sha256,
    #[value(alias = "sha-512")]
    Sha512,
    Blake3,
}

enum Hasher {
    Md5(md5::Md5),
    Sha(Box<digest::Context>),
    Blake3(Box<blake3::Hasher>),
}

impl Hasher {
    fn new(algorithm: Algorithm) -> Hasher {
        let sha = |function| Hasher::Sha(Box::new(digest::Context::new(function)));
        match algorithm {
            Algorithm::Md5 => Hasher::Md5(md5::Md5::new()),
            Algorithm::Sha1 => sha(&digest::SHA1_FOR_LEGACY_USE_ONLY),
            Algorithm::Sha256 => sha(&digest::SHA256),
            Algorithm::Sha512 => sha(&digest::SHA512),
            Algorithm::Blake3 => Hasher::Blake3(Box::default()),
        }
    }

    fn update(&mut self, bytes: &[u8]) {
        match self {
            Hasher::Md5(hasher) => hasher.update(bytes),
            Hasher::Sha(hasher) => hasher.update(bytes),
            Hasher::Blake3(hasher) => _ = hasher.update(bytes),
        }
    }

    fn finish(self) -> String {
        let digest = match self {
            Hasher::Md5(hasher) => hasher.finalize().to_vec(),
            Hasher::Sha(hasher) => hasher.finish().as_ref().to_vec(),
            Hasher::Blake3(hasher) => blake3::Hasher::finalize(&hasher).as_bytes().to_vec(),
        };
        digest.iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

impl Checksum {
    /// Runs the command.
    ///
    /// # Errors
    /// A file cannot be read, or changes while it is read.
    pub async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        let objects = RefCell::new(Vec::new());
        let all = context.with_transfer_client(async |client| {
            let paths = expand_at(client, &self.at, &paths).await?;
            for_each(context, &paths, async |path| {
                let client = self.at.client(client, path).await?;
                let print = async |path: &[u8], attr: &Attr| {
                    let checksum = self.of(&client, path, attr).await?;
                    if !context.json {
                        return context.print_bytes(&line(&checksum, &context.name(path)));
                    }
                    let algorithm = format!("{:?}", self.algorithm).to_lowercase();
                    let fields = json!({ "algorithm": algorithm, "checksum": checksum });
                    objects
                        .borrow_mut()
                        .push(json_object(&[("path", path)], fields));
                    Ok(())
                };
                let below = async |path: &[u8], attr: &Attr| match attr.kind {
                    FileKind::File => print(path, attr).await,
                    _ => Ok(()),
                };
                let attr = client.stat(path.bytes()).await?;
                match (attr.kind, self.recursive) {
                    (FileKind::Directory, true) => {
                        walk(context, &client, path.bytes(), attr.inode, &below).await
                    }
                    (FileKind::Directory, false) => {
                        bail!("{}: is a directory: use -r", path.shown())
                    }
                    _ => print(path.bytes(), &attr).await,
                }
            })
            .await
        });
        let result = Box::pin(all).await;
        if context.json {
            context.print_json(&Value::Array(objects.take()))?;
        }
        result
    }

    async fn of(&self, client: &Client, path: &[u8], attr: &Attr) -> Result<String> {
        static ZEROS: [u8; 1 << 16] = [0; 1 << 16];
        let contents = Contents::open(client, attr.clone(), escaped(path)).await?;
        let mut pieces = contents.pieces(0..contents.attr.size);
        let mut hasher = Hasher::new(self.algorithm);
        while let Some(piece) = pieces.next().await? {
            match piece {
                Piece::Data(bytes) => hasher.update(&bytes),
                Piece::Zeros(len) => {
                    for done in (0..len).step_by(ZEROS.len()) {
                        hasher.update(&ZEROS[..(len - done).min(ZEROS.len() as u64) as usize]);
                        // Lets Ctrl-C through.
                        tokio::task::consume_budget().await;
                    }
                }
            }
        }
        let name = escaped(path);
        ensure!(
            contents.is_unchanged(),
            "{name}: the file changed while it was read"
        );
        Ok(hasher.finish())
    }
}

/// A line that `sha256sum --check` reads. A leading backslash says that the name has escapes.
fn line(checksum: &str, name: &[u8]) -> Vec<u8> {
    let escape = |byte: &u8| match byte {
        b'\\' => br"\\".to_vec(),
        b'\n' => br"\n".to_vec(),
        b'\r' => br"\r".to_vec(),
        byte => vec![*byte],
    };
    let shown: Vec<u8> = name.iter().flat_map(escape).collect();
    let mark: &[u8] = if shown == name { b"" } else { b"\\" };
    [mark, checksum.as_bytes(), b"  ", &shown, b"\n"].concat()
}
