//! The context that every command receives: the global flags, the connection to the cluster and
//! standard output.

pub mod runtime;
pub mod signals;

use crate::error::Interrupted;
use crate::parse::path::escaped;
use anyhow::Result;
use quarry_admin::future::{LocalFuture, unless};
use quarry_admin::no_leader::{NoLeader, quorum_lost};
use quarry_client::{Client, ClientFile, Options};
use quarry_common::task::BoxFuture;
use std::borrow::Cow;
use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::time::Duration;

/// A running transfer waits as long for the metaservers as for the dataservers.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(300);

/// The global flags and the output settings of a command.
#[derive(Clone, Debug)]
pub struct Context {
    /// The client file given with `--cluster`.
    pub cluster: Option<PathBuf>,
    /// Whether `--json` is set.
    pub json: bool,
    /// Whether standard output is a terminal.
    pub terminal: bool,
    /// The subcommand's name, for messages.
    pub command: &'static str,
}

impl Context {
    /// Creates a context from the global flags.
    pub fn new(cluster: Option<PathBuf>, json: bool, command: &'static str) -> Context {
        Context {
            cluster,
            json,
            terminal: std::io::stdout().is_terminal(),
            command,
        }
    }

    /// Finds the client file and connects.
    ///
    /// # Errors
    /// There is no client file, or the cluster is unreachable; [`Interrupted`] after a signal.
    pub async fn connect(&self) -> Result<Client> {
        interruptible(connect(self.find()?, Options::default())).await
    }

    /// Connects, runs `body` until it completes or a signal arrives, and closes the session.
    ///
    /// # Errors
    /// Returns the error of `body`, or [`Interrupted`] after Ctrl-C or SIGTERM.
    pub fn with_client<'a, T: 'a>(
        &self,
        body: impl AsyncFnOnce(&Client) -> Result<T> + 'a,
    ) -> LocalFuture<'a, Result<T>> {
        in_session(self.find(), Options::default(), erase(body))
    }

    /// Like [`Context::with_client`], for status queries: fails within seconds if there is no
    /// quorum.
    ///
    /// # Errors
    /// As [`Context::with_client`], or [`NoLeader`].
    pub fn ask<'a, T: 'a>(
        &self,
        body: impl AsyncFnOnce(&Client) -> Result<T> + 'a,
    ) -> LocalFuture<'a, Result<T>> {
        with_quorum(self.find(), erase(body))
    }

    /// Like [`Context::with_client`], for transfers that may take hours and should survive an
    /// outage of minutes. They fail after a restore of the metadata, which may undo a part.
    ///
    /// # Errors
    /// As [`Context::with_client`].
    pub fn with_transfer_client<'a, T: 'a>(
        &self,
        body: impl AsyncFnOnce(&Client) -> Result<T> + 'a,
    ) -> LocalFuture<'a, Result<T>> {
        let options = Options {
            meta_deadline: TRANSFER_TIMEOUT,
            ..Options::default()
        };
        let body = async move |client: &Client| body(&client.until_restore()).await;
        in_session(self.find(), options, erase(body))
    }

    /// Like [`Context::with_client`], with an explicit client file and options.
    ///
    /// # Errors
    /// As [`Context::with_client`].
    pub fn with_client_of<'a, T: 'a>(
        &self,
        found: (PathBuf, ClientFile),
        options: Options,
        body: impl AsyncFnOnce(&Client) -> Result<T> + 'a,
    ) -> LocalFuture<'a, Result<T>> {
        in_session(Ok(found), options, erase(body))
    }

    /// Like [`Context::with_client`], but after a signal `body` has `grace` to complete. The command must block its
    /// [`signals`].
    ///
    /// # Errors
    /// As [`Context::with_client`]. After a signal, that is [`Interrupted`] even if `body` completes.
    pub async fn with_client_and_grace(
        &self,
        grace: Duration,
        body: impl AsyncFnOnce(&Client) -> Result<()>,
    ) -> Result<()> {
        let mut overdue = Box::pin(async {
            let interrupted = interruption().await;
            if grace.is_zero() {
                return interrupted;
            }
            tokio::time::sleep(grace).await;
            interrupted.context("the cluster did not confirm the last input in time")
        });
        let connecting = connect(self.find()?, Options::default());
        let client = unless(connecting, Box::pin(&mut overdue)).await?;
        let result = unless(Box::pin(body(&client.until_restore())), overdue).await;
        close(client).await;
        match result {
            Ok(()) if signals::is_pending() => Err(Interrupted.into()),
            result => result,
        }
    }

    fn find(&self) -> Found {
        Ok(ClientFile::find(self.cluster.as_deref())?)
    }

    /// Prints the state of each metaserver if `error` says that there is no leader. Returns the error to exit with.
    pub fn report_no_leader(&self, error: anyhow::Error) -> anyhow::Error {
        let Some(no_leader) = error.downcast_ref::<NoLeader>() else {
            return error;
        };
        let printed = if self.json {
            self.print_json(&no_leader.json())
        } else {
            self.print(&no_leader.text())
        };
        printed
            .err()
            .unwrap_or_else(|| crate::error::Reported.into())
    }

    /// Prepares a name or path for standard output: escaped for a terminal, verbatim otherwise.
    pub fn name<'a>(&self, bytes: &'a [u8]) -> Cow<'a, [u8]> {
        if self.terminal {
            Cow::Owned(escaped(bytes).into_bytes())
        } else {
            Cow::Borrowed(bytes)
        }
    }

    /// Prints a JSON value and a newline.
    ///
    /// # Errors
    /// Standard output cannot be written.
    pub fn print_json(&self, value: &serde_json::Value) -> Result<()> {
        let mut out = std::io::stdout().lock();
        serde_json::to_writer_pretty(&mut out, value).map_err(std::io::Error::from)?;
        writeln!(out)?;
        Ok(out.flush()?)
    }

    /// Prints text.
    ///
    /// # Errors
    /// Standard output cannot be written.
    pub fn print(&self, text: &str) -> Result<()> {
        self.print_bytes(text.as_bytes())
    }

    /// Prints bytes that need not be text.
    ///
    /// # Errors
    /// Standard output cannot be written.
    pub fn print_bytes(&self, bytes: &[u8]) -> Result<()> {
        let mut out = std::io::stdout().lock();
        out.write_all(bytes)?;
        Ok(out.flush()?)
    }
}

/// The outcome of the search for a client file.
type Found = Result<(PathBuf, ClientFile)>;

/// The work of a command, boxed so that the code around it is not compiled again for each command.
type Body<'a, T> = Box<dyn FnOnce(Client) -> LocalFuture<'a, Result<T>> + 'a>;

fn erase<'a, T: 'a>(body: impl AsyncFnOnce(&Client) -> Result<T> + 'a) -> Body<'a, T> {
    Box::new(|client| Box::pin(async move { body(&client).await }))
}

fn in_session<'a, T: 'a>(
    found: Found,
    options: Options,
    body: Body<'a, T>,
) -> LocalFuture<'a, Result<T>> {
    Box::pin(async move {
        let client = unless(connect(found?, options), interruption()).await?;
        let result = unless(body(client.clone()), interruption()).await;
        close(client).await;
        result
    })
}

fn with_quorum<'a, T: 'a>(found: Found, body: Body<'a, T>) -> LocalFuture<'a, Result<T>> {
    Box::pin(async move {
        let (path, file) = found?;
        let work = in_session(Ok((path, file.clone())), Options::default(), body);
        unless(work, quorum_lost(&file)).await
    })
}

/// Releases the session's resources immediately. If this fails, its lease expires instead.
fn close(client: Client) -> LocalFuture<'static, ()> {
    Box::pin(async move {
        if let Err(error) = client.close().await {
            tracing::debug!("cannot close the session: {error}");
        }
    })
}

/// Connects with a client file, and warns if the file will soon stop working.
///
/// # Errors
/// The cluster is unreachable.
pub fn connect(
    (path, file): (PathBuf, ClientFile),
    options: Options,
) -> BoxFuture<'static, Result<Client>> {
    Box::pin(async move {
        let client = Client::connect_on_demand(file, options).await?;
        if let Some(warning) = client.outdated() {
            tracing::warn!("{}: {warning}", path.display());
        }
        Ok(client)
    })
}

/// Runs `work`, and drops it if SIGINT or SIGTERM arrives first.
///
/// # Errors
/// Returns the error of `work`, or [`Interrupted`].
pub fn interruptible<'a, T: 'a>(
    work: impl Future<Output = Result<T>> + 'a,
) -> LocalFuture<'a, Result<T>> {
    unless(Box::pin(work), interruption())
}

/// Completes on SIGINT or SIGTERM, or if their handlers cannot be installed.
fn interruption() -> LocalFuture<'static, anyhow::Error> {
    Box::pin(async {
        match signals::stopped().await {
            Ok(()) => Interrupted.into(),
            Err(error) => error.into(),
        }
    })
}
