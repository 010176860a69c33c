//! Verifies Kerberos tickets with a keytab. The gateway never contacts the KDC.

mod gssapi;
mod krb5;
mod mapping;
mod principal;
mod regex;
mod rule;

pub use principal::Principal;

use crate::config::Kerberos;
use crate::error::{Class, RemoteError, Result};
use crate::sasl::{Layer, Protection, rejected};
use gssapi::{Context, Credentials};
use quarry_common::sync::lock;
use quarry_common::{Code, Error};
use std::ffi::CString;
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, Mutex};
use tokio::sync::Semaphore;

/// Calls of the library that run at once, each on a blocking thread.
const CALLS_MAX: usize = 8;

/// The gateway's identity. The keytab is read at each login, so it can be replaced without a restart.
pub(crate) struct Acceptor {
    pub principal: Principal,
    keytab: CString,
    calls: Semaphore,
}

/// A client whose ticket is valid.
pub(crate) struct Ticket {
    /// The local name of its principal.
    pub user: String,
    /// The gateway's proof of its own identity. It is empty unless the client has asked for one.
    pub reply: Vec<u8>,
    context: Context,
}

fn failed(cause: impl std::fmt::Display) -> RemoteError {
    Class::Sasl.error(format!("GSS initiate failed: {cause}"))
}

impl Acceptor {
    /// Checks that the keytab has a key of the principal, and that the `auth_to_local` rules are valid.
    pub fn new(settings: &Kerberos, own_host: &str) -> quarry_common::Result<Arc<Acceptor>> {
        let mut principal = settings.principal.clone();
        if principal.host == "_HOST" {
            principal.host = own_host.to_lowercase();
        }
        let check = || -> Result<CString, String> {
            let keytab = CString::new([b"FILE:", settings.keytab.as_os_str().as_bytes()].concat())
                .map_err(|error| error.to_string())?;
            std::fs::File::open(&settings.keytab).map_err(|error| error.to_string())?;
            Credentials::acquire(&keytab, Some(&principal.to_string()))?;
            Ok(keytab)
        };
        let keytab = check().map_err(|cause| {
            let text = format!(
                "cannot use the keytab {} for {principal}: {cause}",
                settings.keytab.display()
            );
            Error::new(Code::Configuration, text)
        })?;
        mapping::check_rules(&principal.realm)
            .map_err(|text| Error::new(Code::Configuration, text))?;
        Ok(Arc::new(Acceptor {
            principal,
            keytab,
            calls: Semaphore::new(CALLS_MAX),
        }))
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Acceptor) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let _permit = self.calls.acquire().await;
        let acceptor = Arc::clone(self);
        tokio::task::spawn_blocking(move || work(&acceptor))
            .await
            .map_err(failed)?
    }

    /// Verifies a ticket for any principal in the keytab, since HTTP clients ask for `HTTP/HOST`.
    pub async fn accept(self: &Arc<Self>, token: Vec<u8>) -> Result<Ticket> {
        self.blocking(move |acceptor| {
            let credentials = Credentials::acquire(&acceptor.keytab, None).map_err(failed)?;
            let (context, principal, reply) = credentials.accept(&token).map_err(failed)?;
            Ok(Ticket {
                user: acceptor.local_name(&principal)?,
                reply,
                context,
            })
        })
        .await
    }

    /// Returns the user for a name that a client has sent, which may be a principal.
    pub async fn short_name(self: &Arc<Self>, name: &str) -> Result<String> {
        let principal = match (name.contains('@'), name.contains('/')) {
            (true, _) => name.to_owned(),
            (false, true) => format!("{name}@{}", self.principal.realm),
            (false, false) => return Ok(name.to_owned()),
        };
        self.blocking(move |acceptor| acceptor.local_name(&principal))
            .await
    }

    fn local_name(&self, principal: &str) -> Result<String> {
        mapping::local_name(principal, &self.principal.realm).map_err(|cause| {
            let text = format!("no user is known for the principal {principal:?}: {cause}");
            Class::AccessControl.error(text)
        })
    }
}

impl Ticket {
    /// The signed offer of RFC 4752: a bit for each level, and a buffer size of 64 KiB.
    pub fn offer(&mut self, levels: &[Protection]) -> Result<Vec<u8>> {
        let bits = levels.iter().fold(0, |bits, level| bits | level.bit());
        self.context.wrap(&[bits, 1, 0, 0], false).map_err(failed)
    }

    /// Verifies the client's answer to the offer, and returns the layer that it has chosen.
    pub fn conclude(mut self, levels: &[Protection], answer: &[u8]) -> Result<Option<Layer>> {
        let bits = self
            .context
            .unwrap(answer, false)
            .map_err(failed)?
            .first()
            .copied()
            .unwrap_or(0);
        let encrypt = match levels.iter().filter(|level| bits & level.bit() != 0).max() {
            None => {
                return Err(failed(format!(
                    "the gateway requires hadoop.rpc.protection={}",
                    Protection::list(levels)
                )));
            }
            Some(Protection::Authentication) => return Ok(None),
            Some(level) => *level == Protection::Privacy,
        };
        let sending = Arc::new(Mutex::new(self.context));
        let receiving = Arc::clone(&sending);
        Ok(Some(Layer {
            wrap: Box::new(move |message| lock(&sending).wrap(message, encrypt).map_err(rejected)),
            unwrap: Box::new(move |wrapped| {
                lock(&receiving).unwrap(wrapped, encrypt).map_err(rejected)
            }),
        }))
    }
}
