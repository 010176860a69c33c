//! `quarry man-pages`: writes a manual page for each command, from the definitions that also produce `--help`.

use crate::args::Arguments;
use crate::context::Context;
use anyhow::{Context as _, Result};
use clap::{Arg, Command, CommandFactory};
use clap_mangen::Man;
use serde_json::json;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Write a manual page for each command
///
/// The package and the tarball already contain them. Otherwise, run:
///
///   quarry man-pages ~/.local/share/man/man1
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct ManPages {
    /// Directory for the pages; pages of the same names are replaced
    #[arg(value_parser = crate::parse::local::parser())]
    dir: PathBuf,
}

impl ManPages {
    /// Runs the command.
    ///
    /// # Errors
    /// A page cannot be written.
    pub fn run(self, context: &Context) -> Result<()> {
        let shown = self.dir.display();
        std::fs::create_dir_all(&self.dir).with_context(|| format!("cannot create {shown}"))?;
        let pages = pages()?;
        for (name, text) in &pages {
            let path = self.dir.join(name);
            std::fs::write(&path, text)
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
        if context.json {
            context.print_json(&json!({ "pages": pages.keys().collect::<Vec<_>>() }))
        } else {
            context.print(&format!("wrote {} manual pages to {shown}\n", pages.len()))
        }
    }
}

/// Renders all pages, by file name.
fn pages() -> Result<BTreeMap<String, String>> {
    let mut root = with_variables(Arguments::command()).disable_help_subcommand(true);
    root.build();
    let mut pages = BTreeMap::new();
    let mut pending = vec![&root];
    while let Some(command) = pending.pop() {
        pending.extend(
            command
                .get_subcommands()
                .filter(|child| !child.is_hide_set()),
        );
        // Without a date, the pages of a version are always the same. Roff needs the quotes of an empty argument.
        let page = Man::new(command.clone())
            .date("\"\"")
            .source(concat!("Quarry ", env!("CARGO_PKG_VERSION")))
            .manual("Quarry Manual");
        let mut roff = Vec::new();
        page.render(&mut roff)?;
        pages.insert(page.get_filename(), keep_layout(&String::from_utf8(roff)?));
    }
    Ok(pages)
}

/// Adds each flag's environment variable to its description.
fn with_variables(command: Command) -> Command {
    let describe = |arg: Arg| {
        let help = arg.get_long_help().or(arg.get_help());
        let text = help.zip(arg.get_env());
        match text.map(|(help, name)| format!("{help} [env: {}]", name.display())) {
            Some(text) => arg.long_help(text),
            None => arg,
        }
    };
    command.mut_args(describe).mut_subcommands(with_variables)
}

/// Keeps indented lines, which are examples and tables, from being filled like prose.
fn keep_layout(roff: &str) -> String {
    let mut page = String::new();
    let mut is_verbatim = false;
    for line in roff.lines() {
        if line.starts_with(' ') != is_verbatim {
            is_verbatim = !is_verbatim;
            page += if is_verbatim { ".nf\n" } else { ".fi\n" };
        }
        page += line;
        page += "\n";
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_commands_have_pages_with_their_flags_and_examples() {
        let pages = pages().unwrap();
        assert!(pages["quarry.1"].contains(".nf\n  0  success\n"));
        assert!(pages["quarry-snapshot-lock.1"].contains(r"\-\-until"));
        assert!(!pages.contains_key("quarry-help.1"));
        #[cfg(feature = "servers")]
        assert!(pages["quarry-metaserver-run.1"].contains("[env: QUARRY_CACHE_MIB]"));
    }
}
