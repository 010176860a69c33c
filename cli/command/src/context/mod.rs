//! The context that every command receives: the global flags, the connection to the cluster and
//! standard output.

pub mod no_leader;
pub mod runtime;

use crate::error::Interrupted;
use crate::parse::path::escaped;
use anyhow::Result;
use no_leader::require_quorum;
use quarry_client::{Client, ClientFile, Options};
use std::borrow::Cow;
use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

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
        let found = ClientFile::find(self.cluster.as_deref())?;
        interruptible(connect(found, Options::default())).await
    }

    /// Connects, runs `body` until it completes or a signal arrives, and closes the session.
    ///
    /// # Errors
    /// Returns the error of `body`, or [`Interrupted`] after Ctrl-C or SIGTERM.
    pub async fn with_client<T>(&self, body: impl AsyncFnOnce(&Client) -> Result<T>) -> Result<T> {
        let found = ClientFile::find(self.cluster.as_deref())?;
        self.with_client_of(found, Options::default(), body).await
    }

    /// Like [`Context::with_client`], for status queries: fails within seconds if there is no
    /// quorum.
    ///
    /// # Errors
    /// As [`Context::with_client`], or [`NoLeader`](no_leader::NoLeader).
    pub async fn ask<T>(&self, body: impl AsyncFnOnce(&Client) -> Result<T>) -> Result<T> {
        let found = ClientFile::find(self.cluster.as_deref())?;
        let file = found.1.clone();
        require_quorum(&file, self.with_client_of(found, Options::default(), body)).await
    }

    /// Like [`Context::with_client`], for transfers that may take hours and should survive an
    /// outage of minutes.
    ///
    /// # Errors
    /// As [`Context::with_client`].
    pub async fn with_transfer_client<T>(
        &self,
        body: impl AsyncFnOnce(&Client) -> Result<T>,
    ) -> Result<T> {
        let found = ClientFile::find(self.cluster.as_deref())?;
        let options = Options {
            meta_deadline: TRANSFER_TIMEOUT,
            ..Options::default()
        };
        self.with_client_of(found, options, body).await
    }

    /// Like [`Context::with_client`], with an explicit client file and options.
    ///
    /// # Errors
    /// As [`Context::with_client`].
    pub async fn with_client_of<T>(
        &self,
        found: (PathBuf, ClientFile),
        options: Options,
        body: impl AsyncFnOnce(&Client) -> Result<T>,
    ) -> Result<T> {
        let client = interruptible(connect(found, options)).await?;
        let result = interruptible(body(&client)).await;
        // Release the session's resources immediately. If this fails, its lease expires instead.
        if let Err(error) = client.close().await {
            tracing::debug!("cannot close the session: {error}");
        }
        result
    }

    /// Prints the state of each metaserver if `error` says that there is no leader. Returns the error to exit with.
    #[cfg(feature = "servers")]
    pub fn report_no_leader(&self, error: anyhow::Error) -> anyhow::Error {
        let Some(no_leader) = error.downcast_ref::<no_leader::NoLeader>() else {
            return error;
        };
        let printed = match self.json {
            true => self.print_json(&no_leader.json()),
            false => self.print(&no_leader.text()),
        };
        printed
            .err()
            .unwrap_or_else(|| crate::error::Reported.into())
    }

    /// Prepares a name or path for standard output: escaped for a terminal, verbatim otherwise.
    pub fn name<'a>(&self, bytes: &'a [u8]) -> Cow<'a, [u8]> {
        match self.terminal {
            true => Cow::Owned(escaped(bytes).into_bytes()),
            false => Cow::Borrowed(bytes),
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

/// Connects with a client file, and warns if the file will soon stop working.
///
/// # Errors
/// The cluster is unreachable.
pub async fn connect((path, file): (PathBuf, ClientFile), options: Options) -> Result<Client> {
    let client = Client::connect_with(file, options).await?;
    if let Some(words) = client.outdated() {
        tracing::warn!("{}: {words}", path.display());
    }
    Ok(client)
}

/// Runs `work`, and drops it if SIGINT or SIGTERM arrives first.
///
/// # Errors
/// Returns the error of `work`, or [`Interrupted`].
pub async fn interruptible<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        done = work => done,
        pressed = tokio::signal::ctrl_c() => {
            pressed?;
            Err(Interrupted.into())
        }
        _ = terminate.recv() => Err(Interrupted.into()),
    }
}
