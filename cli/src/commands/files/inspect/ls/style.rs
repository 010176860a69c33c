//! The text formats of `ls`: names only or the long format, with optional decorations.

use super::Line;
use crate::context::Context;
use crate::files::owners::{Owners, owner_and_group};
use crate::output::format::{human, local, mode_text};
use anyhow::Result;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, FileKind};
use std::io::{BufWriter, Write};

/// The time that is shown and sorted by.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TimeField {
    /// The last change of the contents.
    #[default]
    Modified,
    /// The last change of the contents or attributes.
    Changed,
    /// The last access.
    Accessed,
}

impl TimeField {
    /// Returns this time of a file.
    pub fn of(self, attr: &Attr) -> Nanos {
        match self {
            TimeField::Modified => attr.mtime,
            TimeField::Changed => attr.ctime,
            TimeField::Accessed => attr.atime,
        }
    }
}

/// How to print entries. The default prints only their names.
#[derive(Clone, Copy, Default)]
pub struct Style<'a> {
    /// Whether to use the long format.
    pub long: bool,
    /// The names of owners and groups. Without them, numbers are printed.
    pub owners: Option<&'a Owners>,
    /// Whether the long format omits the owner.
    pub hides_owner: bool,
    /// Whether the long format omits the group.
    pub hides_group: bool,
    /// Whether sizes have units.
    pub human: bool,
    /// The time of the long format.
    pub time: TimeField,
    /// Whether each line starts with the inode number.
    pub inode: bool,
    /// Whether names end in the mark of their type.
    pub classify: bool,
    /// Whether directories end in a slash.
    pub slash: bool,
    /// Whether names have the colour of their type.
    pub color: bool,
}

impl Style<'_> {
    /// Whether this style prints more than a listing without attributes provides.
    pub fn needs_attrs(&self) -> bool {
        self.long || self.inode || self.classify || self.color
    }

    /// Prints the entries, with aligned columns.
    ///
    /// # Errors
    /// Standard output cannot be written.
    pub fn show(&self, context: &Context, lines: &[Line]) -> Result<()> {
        let attrs = || lines.iter().filter_map(|line| line.attr.as_ref());
        // As in ls(1), the ACL column appears only if some entry has an ACL.
        let has_acls = attrs().any(|attr| attr.has_acl);
        let mut widths = Vec::new();
        for attr in attrs() {
            let cells = self.cells(attr, has_acls);
            widths.resize(cells.len(), 0);
            for (width, (text, _)) in widths.iter_mut().zip(cells) {
                *width = text.chars().count().max(*width);
            }
        }
        let mut out = BufWriter::new(std::io::stdout().lock());
        for line in lines {
            let cells = line.attr.iter().flat_map(|attr| self.cells(attr, has_acls));
            for ((text, align), &width) in cells.zip(&widths) {
                match align {
                    _ if width == 0 => {}
                    Align::Left => write!(out, "{text:<width$} ")?,
                    Align::Right => write!(out, "{text:>width$} ")?,
                }
            }
            self.write_name(&mut out, context, line)?;
        }
        Ok(out.flush()?)
    }

    /// Returns the columns before the name. A column that is empty in every line is omitted.
    fn cells(&self, attr: &Attr, has_acls: bool) -> Vec<(String, Align)> {
        let mut cells = Vec::new();
        if self.inode {
            cells.push((attr.inode.0.to_string(), Align::Right));
        }
        if !self.long {
            return cells;
        }
        let unless = |is_hidden: bool, text: String| if is_hidden { String::new() } else { text };
        let acl = if attr.has_acl { "+" } else { " " };
        let (user, group) = owner_and_group(self.owners, attr);
        let size = if self.human { human(attr.size) } else { attr.size.to_string() };
        cells.extend([
            (
                mode_text(attr.kind, attr.mode) + if has_acls { acl } else { "" },
                Align::Left,
            ),
            // A link count of 0 means unknown.
            (
                unless(attr.links == 0, attr.links.to_string()),
                Align::Right,
            ),
            owner_cell(unless(self.hides_owner, user)),
            owner_cell(unless(self.hides_group, group)),
            (size, Align::Right),
            (local(self.time.of(attr)), Align::Left),
        ]);
        cells
    }

    fn write_name(&self, out: &mut impl Write, context: &Context, line: &Line) -> Result<()> {
        let mode = line.attr.as_ref().map_or(0, |attr| attr.mode);
        let color = color(line.kind, mode).filter(|_| self.color);
        if let Some(color) = color {
            write!(out, "\x1b[{color}m")?;
        }
        out.write_all(&context.name(&line.name))?;
        if color.is_some() {
            out.write_all(b"\x1b[0m")?;
        }
        match &line.target {
            Some(target) if self.long => {
                out.write_all(b" -> ")?;
                out.write_all(&context.name(target))?;
            }
            _ if self.classify || (self.slash && line.kind == FileKind::Directory) => {
                out.write_all(mark(line.kind, mode).as_bytes())?;
            }
            _ => {}
        }
        Ok(out.write_all(b"\n")?)
    }
}

enum Align {
    Left,
    Right,
}

/// As in ls(1), a name is aligned left and a number right.
fn owner_cell(text: String) -> (String, Align) {
    match text.parse::<u32>() {
        Ok(_) => (text, Align::Right),
        Err(_) => (text, Align::Left),
    }
}

/// Returns what `-F` appends to a name.
pub fn mark(kind: FileKind, mode: u16) -> &'static str {
    match kind {
        FileKind::Directory => "/",
        FileKind::Symlink => "@",
        FileKind::Fifo => "|",
        FileKind::Socket => "=",
        FileKind::File if mode & 0o111 != 0 => "*",
        FileKind::File | FileKind::CharDevice | FileKind::BlockDevice => "",
    }
}

/// Returns the colour that GNU ls has by default for a type, as parameters of an ANSI escape sequence.
fn color(kind: FileKind, mode: u16) -> Option<&'static str> {
    match kind {
        FileKind::Directory => Some("01;34"),
        FileKind::Symlink => Some("01;36"),
        FileKind::Fifo => Some("33"),
        FileKind::Socket => Some("01;35"),
        FileKind::CharDevice | FileKind::BlockDevice => Some("01;33"),
        FileKind::File => (mode & 0o111 != 0).then_some("01;32"),
    }
}

/// Prints the `ls -l` or `ls -lh` format. A link count of 0 means unknown and is omitted. Without `owners`,
/// the owner and group are numbers.
///
/// # Errors
/// Standard output cannot be written.
pub fn show_long(
    context: &Context,
    lines: &[Line],
    owners: Option<&Owners>,
    is_human: bool,
) -> Result<()> {
    let style = Style {
        long: true,
        owners,
        human: is_human,
        ..Style::default()
    };
    style.show(context, lines)
}
