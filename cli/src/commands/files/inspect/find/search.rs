//! Walks a tree for `quarry find` and evaluates the expression for each entry.

use super::expression::{Action, Expression, Settings};
use crate::commands::files::inspect::ls::{JsonList, attr_json};
use crate::context::Context;
use crate::error::{Failures, is_fatal};
use crate::files::owners::{Owners, owner_and_group};
use crate::output::format::{local, mode_text};
use crate::parse::path::escaped;
use anyhow::{Context as _, Result};
use quarry_client::{Client, Step, Walk, WalkDir, WalkEntry};
use quarry_common::wire::meta::FileKind;
use std::io::{BufWriter, Stdout, Write};

/// The state of a search through any number of trees.
pub struct Search<'a> {
    context: &'a Context,
    settings: &'a Settings,
    owners: &'a Owners,
    json: &'a mut JsonList,
    out: BufWriter<Stdout>,
    failures: Failures,
    is_pruned: bool,
    has_quit: bool,
}

impl<'a> Search<'a> {
    /// Starts a search. With `--json`, the printed entries go to `json`.
    pub fn new(
        context: &'a Context,
        settings: &'a Settings,
        owners: &'a Owners,
        json: &'a mut JsonList,
    ) -> Search<'a> {
        Search {
            context,
            settings,
            owners,
            json,
            out: BufWriter::new(std::io::stdout()),
            failures: Failures::new(context.command),
            is_pruned: false,
            has_quit: false,
        }
    }

    /// Whether `-quit` has ended the search.
    pub fn has_quit(&self) -> bool {
        self.has_quit
    }

    /// Searches the tree at `top`. Failures are reported, and the search continues.
    pub async fn tree(
        &mut self,
        client: &Client,
        top: WalkEntry,
        expression: &Expression,
    ) -> Result<()> {
        let Some(top) = self.arrive(client, top, 0, expression).await? else {
            return Ok(());
        };
        let mut walk = Walk::new(top);
        while !self.has_quit
            && let Some(step) = walk.next().await
        {
            match step {
                Step::Entry(Ok(entry)) => {
                    if let Some(directory) =
                        self.arrive(client, entry, walk.depth(), expression).await?
                    {
                        walk.enter(directory);
                    }
                }
                Step::Entry(Err(error)) => self.fail(error.into())?,
                Step::Leave(directory, listed) => {
                    listed.or_else(|error| self.fail(error.into()))?;
                    if self.settings.contents_first {
                        self.visit(client, directory.directory(), walk.depth(), expression)
                            .await?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Reports a failure. Returns it if it must end the search.
    pub fn fail(&mut self, error: anyhow::Error) -> Result<()> {
        if is_fatal(&error) {
            return Err(error);
        }
        self.out.flush()?;
        self.failures.report(&error);
        Ok(())
    }

    /// Flushes the output, and fails if anything has failed.
    pub fn end(mut self) -> Result<()> {
        self.out.flush()?;
        self.failures.end()
    }

    /// Handles an entry on the way down. Returns its listing if the walk is to descend into it.
    async fn arrive(
        &mut self,
        client: &Client,
        entry: WalkEntry,
        depth: usize,
        expression: &Expression,
    ) -> Result<Option<WalkDir>> {
        let descends = entry.attr.kind == FileKind::Directory
            && self.settings.max_depth.is_none_or(|max| depth < max);
        self.is_pruned = false;
        if !descends || !self.settings.contents_first {
            self.visit(client, &entry, depth, expression).await?;
        }
        Ok((descends && !self.is_pruned).then(|| WalkDir::new(client, entry)))
    }

    async fn visit(
        &mut self,
        client: &Client,
        entry: &WalkEntry,
        depth: usize,
        expression: &Expression,
    ) -> Result<()> {
        if depth < self.settings.min_depth {
            return Ok(());
        }
        // An entry whose test fails is left alone: `! -empty -delete` must not delete what it could not read.
        match self.evaluate(client, entry, expression).await {
            Ok(_) => Ok(()),
            Err(error) => self.fail(error),
        }
    }

    async fn evaluate(
        &mut self,
        client: &Client,
        entry: &WalkEntry,
        expression: &Expression,
    ) -> Result<bool> {
        let attr = &entry.attr;
        Ok(match expression {
            _ if self.has_quit => false,
            Expression::All(terms) | Expression::Any(terms) => {
                let decisive = matches!(expression, Expression::Any(_));
                for term in terms {
                    if Box::pin(self.evaluate(client, entry, term)).await? == decisive {
                        return Ok(decisive);
                    }
                }
                !decisive
            }
            Expression::Not(inner) => !Box::pin(self.evaluate(client, entry, inner)).await?,
            Expression::Holds(condition) => condition.holds(&entry.name, &entry.path, attr),
            Expression::Lookup(_) => anyhow::bail!("a name in the expression was not looked up"),
            Expression::Empty if attr.kind == FileKind::Directory => {
                let page = client.list_page(attr.inode, None, 1, false).await;
                page.with_context(|| escaped(&entry.path))?
                    .entries
                    .is_empty()
            }
            Expression::Empty => attr.kind == FileKind::File && attr.size == 0,
            Expression::LinkTarget(pattern) => link_target(client, entry)
                .await?
                .is_some_and(|target| pattern.matches(&target)),
            Expression::Act(action) => {
                self.act(client, entry, *action).await?;
                true
            }
        })
    }

    async fn act(&mut self, client: &Client, entry: &WalkEntry, action: Action) -> Result<()> {
        match action {
            Action::Prune => self.is_pruned = true,
            Action::Quit => self.has_quit = true,
            Action::Delete => {
                if delete(client, entry).await? && self.context.json && !self.settings.prints() {
                    self.add_json(entry, None)?;
                }
            }
            Action::Print(_) | Action::List if self.context.json => {
                // The link may have been deleted by the same expression.
                let target = link_target(client, entry).await.unwrap_or_default();
                self.add_json(entry, target.as_deref())?;
            }
            Action::Print(0) => self.out.write_all(&[&entry.path[..], b"\0"].concat())?,
            Action::Print(_) => self.line(&[&self.context.name(&entry.path)])?,
            Action::List => {
                let attr = &entry.attr;
                let (user, group) = owner_and_group(Some(self.owners), attr);
                let columns = format!(
                    "{:>9} {:>6} {} {:>3} {user:<8} {group:<8} {:>8} {} ",
                    attr.inode.0,
                    attr.stored.div_ceil(1024),
                    mode_text(attr.kind, attr.mode),
                    attr.links,
                    attr.size,
                    local(attr.mtime)
                );
                let target = link_target(client, entry).await?;
                let target = target.map(|target| format!(" -> {}", escaped(&target)));
                let path = escaped(&entry.path);
                self.line(&[
                    columns.as_bytes(),
                    path.as_bytes(),
                    target.unwrap_or_default().as_bytes(),
                ])?;
            }
        }
        Ok(())
    }

    fn line(&mut self, parts: &[&[u8]]) -> Result<()> {
        parts.iter().try_for_each(|part| self.out.write_all(part))?;
        self.out.write_all(b"\n")?;
        if self.context.terminal {
            self.out.flush()?;
        }
        Ok(())
    }

    fn add_json(&mut self, entry: &WalkEntry, target: Option<&[u8]>) -> Result<()> {
        let mut value = attr_json(&entry.path, &entry.attr, target);
        self.owners.add_to_json(&mut value, &entry.attr);
        self.json.add(&value)
    }
}

async fn link_target(client: &Client, entry: &WalkEntry) -> Result<Option<Vec<u8>>> {
    if entry.attr.kind != FileKind::Symlink {
        return Ok(None);
    }
    let target = client.read_link_inode(entry.attr.inode).await;
    Ok(Some(target.with_context(|| escaped(&entry.path))?))
}

/// Returns false for a starting point without a name of its own, which stays as `.` does in find(1).
async fn delete(client: &Client, entry: &WalkEntry) -> Result<bool> {
    let deleted = match (entry.parent, entry.attr.kind == FileKind::Directory) {
        (Some(parent), true) => client.rmdir_in(parent, &entry.name).await,
        (Some(parent), false) => client.unlink_in(parent, &entry.name).await,
        (None, _) if matches!(&entry.name[..], b"/" | b"." | b"..") => return Ok(false),
        (None, true) => client.rmdir(&entry.path).await,
        (None, false) => client.unlink(&entry.path).await,
    };
    deleted.with_context(|| format!("cannot delete {}", escaped(&entry.path)))?;
    Ok(true)
}
