//! The flags of `ls`, and the order and style that they select.

use super::Line;
use super::style::{Style, TimeField};
use crate::context::Context;
use crate::files::owners::Owners;
use quarry_common::wire::meta::FileKind;
use std::cmp::Reverse;

/// What to list and how. Of flags that contradict each other, the last one applies.
#[derive(Debug, clap::Args)]
pub struct Flags {
    /// Use the long format: permissions, links, owner, group, size and modification time
    #[arg(short)]
    long: bool,
    /// Like -l, but print the owner and group as numbers
    #[arg(short, long = "numeric-uid-gid")]
    pub numeric: bool,
    /// Like -l, but omit the owner
    #[arg(short = 'g')]
    long_without_owner: bool,
    /// Like -l, but omit the group
    #[arg(short = 'o')]
    long_without_group: bool,
    /// Print one name per line, which is the default
    #[arg(short = '1')]
    one_per_line: bool,
    /// Include names that start with a dot; '.' and '..' are never listed
    #[arg(short, long, visible_short_alias = 'A', visible_alias = "almost-all")]
    all: bool,
    /// Print human-readable sizes, such as 1.2K or 64M
    #[arg(short = 'h', long = "human-readable")]
    human: bool,
    /// Print inode numbers
    #[arg(short, long)]
    inode: bool,
    /// Append / to directories, * to programs, @ to symbolic links, | to FIFOs and = to sockets
    #[arg(short = 'F', long, overrides_with = "slash")]
    pub classify: bool,
    /// Append / to directories
    #[arg(short = 'p')]
    slash: bool,
    /// Colour names by their type
    #[arg(long, value_name = "WHEN", num_args = 0..=1, require_equals = true, default_missing_value = "always")]
    color: Option<When>,
    /// List subdirectories recursively
    #[arg(short = 'R', long)]
    pub recursive: bool,
    /// List directories themselves instead of their contents
    #[arg(short, long)]
    pub directory: bool,
    /// Show the files that symbolic links point to instead of the links
    #[arg(short = 'L', long, overrides_with = "dereference_command_line")]
    pub dereference: bool,
    /// Like -L, but only for the operands
    #[arg(short = 'H', long)]
    dereference_command_line: bool,
    /// Sort by modification time, newest first
    #[arg(short = 't', overrides_with_all = ["size", "extension", "unsorted"])]
    time: bool,
    /// Sort by size, largest first
    #[arg(short = 'S', overrides_with_all = ["extension", "unsorted"])]
    size: bool,
    /// Sort by extension
    #[arg(short = 'X', overrides_with = "unsorted")]
    extension: bool,
    /// Do not sort: list operands as given, and entries in byte order
    #[arg(short = 'U')]
    unsorted: bool,
    /// Reverse the sort order
    #[arg(short, long)]
    reverse: bool,
    /// List directories before other files
    #[arg(long)]
    group_directories_first: bool,
    /// Use the time of the last change of contents or attributes; without -l, sort by it
    #[arg(short = 'c', overrides_with = "accessed")]
    changed: bool,
    /// Use the time of the last access; without -l, sort by it
    #[arg(short = 'u')]
    accessed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum When {
    #[value(aliases = ["yes", "force"])]
    Always,
    #[value(aliases = ["tty", "if-tty"])]
    Auto,
    #[value(aliases = ["no", "none"])]
    Never,
}

impl Flags {
    /// Whether the long format is selected.
    pub fn is_long(&self) -> bool {
        self.long || self.numeric || self.long_without_owner || self.long_without_group
    }

    /// Whether names that start with a dot are listed.
    pub fn shows_hidden(&self) -> bool {
        self.all
    }

    /// Whether an operand that is a symbolic link stands for the file that it points to.
    pub fn follows_operands(&self) -> bool {
        let shows_links = self.is_long() || self.directory || self.classify;
        self.dereference || self.dereference_command_line || !shows_links
    }

    /// Whether the listing needs more than the names and types of entries.
    pub fn needs_attrs(&self, context: &Context) -> bool {
        let for_order = self.sorts_by_time() || self.size;
        context.json || self.dereference || for_order || self.style(context, None).needs_attrs()
    }

    /// Returns the selected text format.
    pub fn style<'a>(&self, context: &Context, owners: Option<&'a Owners>) -> Style<'a> {
        Style {
            long: self.is_long(),
            owners,
            hides_owner: self.long_without_owner,
            hides_group: self.long_without_group,
            human: self.human,
            time: self.time_field(),
            inode: self.inode,
            classify: self.classify,
            slash: self.slash,
            color: match self.color {
                Some(When::Always) => true,
                Some(When::Auto) => context.terminal,
                Some(When::Never) | None => false,
            },
        }
    }

    fn time_field(&self) -> TimeField {
        match (self.changed, self.accessed) {
            (true, _) => TimeField::Changed,
            (_, true) => TimeField::Accessed,
            _ => TimeField::Modified,
        }
    }

    fn sorts_by_time(&self) -> bool {
        self.time || ((self.changed || self.accessed) && !self.is_long())
    }

    /// Sorts lines into the selected order. Ties are in order of the names.
    pub fn sort(&self, lines: &mut [Line]) {
        if self.unsorted {
            return;
        }
        lines.sort_by(|a, b| a.name.cmp(&b.name));
        if self.size {
            lines.sort_by_key(|line| Reverse(line.attr.as_ref().map(|attr| attr.size)));
        } else if self.extension {
            lines.sort_by(|a, b| extension(&a.name).cmp(extension(&b.name)));
        } else if self.sorts_by_time() {
            let field = self.time_field();
            lines.sort_by_key(|line| Reverse(line.attr.as_ref().map(|attr| field.of(attr))));
        }
        if self.reverse {
            lines.reverse();
        }
        if self.group_directories_first {
            lines.sort_by_key(|line| line.kind != FileKind::Directory);
        }
    }
}

fn extension(name: &[u8]) -> &[u8] {
    let dot = name.iter().rposition(|byte| *byte == b'.');
    &name[dot.unwrap_or(name.len())..]
}
