//! `quarry completions`: prints a shell's completion script, and completes cluster paths for that script.

mod paths;

use crate::args::Arguments;
use crate::context::Context;
use anyhow::Result;
use clap::CommandFactory;
use serde_json::json;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

/// Print a script that completes commands, flags and cluster paths in a shell
///
///   bash  in ~/.bashrc:                   source <(quarry completions bash)
///   zsh   in ~/.zshrc, after compinit:    source <(quarry completions zsh)
///   fish  in ~/.config/fish/config.fish:  quarry completions fish | source
///
/// If the cluster does not answer within two seconds, no paths are offered.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Completions {
    /// The shell
    #[arg(required_unless_present = "line")]
    shell: Option<Shell>,
    /// Print the cluster paths that complete a command line; fail if its last word is not a cluster path
    #[arg(long, hide = true, conflicts_with = "shell")]
    line: Option<OsString>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

impl Completions {
    /// Runs the command.
    ///
    /// # Errors
    /// Standard output cannot be written.
    pub async fn run(self, context: &Context) -> Result<()> {
        let Some(shell) = self.shell else {
            let line = self.line.unwrap_or_default();
            return Box::pin(paths::complete(context, line.as_bytes())).await;
        };
        let script = script(shell)?;
        if context.json {
            context.print_json(&json!({ "script": script }))
        } else {
            context.print(&script)
        }
    }
}

/// Returns clap's script for commands and flags, combined with ours for cluster paths.
fn script(shell: Shell) -> Result<String> {
    let generate = |shell: clap_complete::Shell| {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut Arguments::command(), "quarry", &mut script);
        String::from_utf8(script)
    };
    Ok(match shell {
        Shell::Bash => generate(clap_complete::Shell::Bash)? + include_str!("paths.bash"),
        Shell::Fish => generate(clap_complete::Shell::Fish)? + include_str!("paths.fish"),
        // Zsh calls the function that has the name of the file, so ours takes that name.
        Shell::Zsh => {
            let ours = concat!(include_str!("paths.zsh"), "\n_quarry_flags() {");
            generate(clap_complete::Shell::Zsh)?.replacen("_quarry() {", ours, 1)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_script_completes_flags_and_cluster_paths() {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let script = script(shell).unwrap();
            assert!(script.contains("no-clobber"), "{shell:?}");
            assert!(script.contains("completions --line="), "{shell:?}");
        }
    }
}
