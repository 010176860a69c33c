//! The TLS and QUIC configuration that follows from an endpoint's identity.

use super::backlog::handshakes_max;
use crate::computer::Computer;
use crate::error::{Error, Result};
use crate::identity::{Identity, tls};
use crate::net::profile::{Link, LinkProfile};
use crate::sync::{read_lock, write_lock};
use quinn::crypto::rustls::QuicServerConfig;
use std::sync::{Arc, RwLock};

/// An identity, and the configurations that present it.
#[derive(Clone)]
pub(super) struct Settings {
    pub(super) identity: Arc<Identity>,
    pub(super) dial: Arc<rustls::ClientConfig>,
    /// The configuration for incoming connections. [`Settings::accept_on`] replaces its transport parameters for each.
    pub(super) accept: Arc<quinn::ServerConfig>,
}

impl Settings {
    pub(super) fn new(identity: Arc<Identity>) -> Result<Settings> {
        let crypto = QuicServerConfig::try_from(tls::server(&identity)?).map_err(|error| {
            Error::bug("QUIC does not support the configured cipher suites").with_source(error)
        })?;
        let mut accept = quinn::ServerConfig::with_crypto(Arc::new(crypto));
        accept
            .transport_config(LinkProfile::Ethernet.transport())
            .max_incoming(2 * handshakes_max(Computer::current()))
            .incoming_buffer_size(64 << 10)
            .incoming_buffer_size_total((16 << 20) * Computer::current().scale() as u64)
            // The transport parameters and the receiving socket depend on the peer's address. A peer whose address
            // changes connects again.
            .migration(false);
        Ok(Settings {
            dial: Arc::new(tls::client(&identity)?),
            accept: Arc::new(accept),
            identity,
        })
    }

    /// The configuration for an incoming connection over `link`.
    pub(super) fn accept_on(&self, link: Link) -> Arc<quinn::ServerConfig> {
        let mut config = (*self.accept).clone();
        config.transport_config(link.transport());
        Arc::new(config)
    }
}

/// Settings that a certificate renewal replaces.
#[derive(Clone)]
pub(super) struct SharedSettings(Arc<RwLock<Settings>>);

impl SharedSettings {
    pub(super) fn new(settings: Settings) -> SharedSettings {
        SharedSettings(Arc::new(RwLock::new(settings)))
    }

    pub(super) fn get(&self) -> Settings {
        let settings = read_lock(&self.0);
        settings.clone()
    }

    pub(super) fn set(&self, settings: Settings) {
        *write_lock(&self.0) = settings;
    }
}
