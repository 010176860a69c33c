//! `quarry cert replace-ca`: creates a new certificate authority for an existing cluster.

use crate::context::Context;
use crate::parse::path::json_object;
use anyhow::{Context as _, Result, ensure};
use quarry_common::identity::Authority;
use serde_json::json;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::SystemTime;

/// Flags of `quarry cert replace-ca`.
#[derive(Debug, clap::Args)]
pub struct ReplaceCa {
    /// The file of the current CA: authority.pem of any metaserver
    #[arg(long, value_name = "FILE")]
    authority: PathBuf,
    /// File to create for the new CA and its private key
    #[arg(long, value_name = "FILE", value_parser = crate::parse::local::parser())]
    out: PathBuf,
}

impl ReplaceCa {
    /// Runs the command.
    ///
    /// # Errors
    /// The current CA's file is unusable, or the new one exists or cannot be written.
    pub fn run(self, context: &Context) -> Result<()> {
        let new = Authority::load(&self.authority)?.replacement(SystemTime::now())?;
        let out = self.out.display();
        let cluster = new.cluster().to_string();
        ensure!(
            self.out.symlink_metadata().is_err(),
            "{out} already exists: all metaservers need the same new CA, so use that file, or choose another with --out"
        );
        super::issue::create(&self.out, &new.to_pem())
            .with_context(|| format!("cannot write {out}"))?;
        if context.json {
            context.print_json(&json_object(
                &[("file", self.out.as_os_str().as_bytes())],
                json!({ "cluster": cluster }),
            ))
        } else {
            context.print(&format!("wrote a new CA for cluster {cluster} to {out}; the old one is valid until all servers have the new one\n"))
        }
    }
}
