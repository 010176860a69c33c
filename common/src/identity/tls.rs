//! TLS 1.3 configuration: mutual authentication, Quarry's peer names instead of host names, and no session
//! resumption.

use super::certificate::Identity;
use super::name::PeerName;
use super::verify::{Refusal, verify};
use crate::error::{Error, Result};
use crate::ids::ClusterId;
use crate::wire::Revision;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, aws_lc_rs};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use std::sync::{Arc, OnceLock};
use webpki::KeyUsage;

/// The ALPN id that every release speaks. [`Revision`] has the newer ones.
pub const ALPN: &[u8] = Revision::V1.alpn();

/// The fixed server name (SNI) of every handshake. Quarry checks peer names itself, and this name reveals nothing to an
/// eavesdropper.
pub const SERVER_NAME: &str = "quarry.invalid";

/// AES-128-GCM first: ChaCha20 is 2.6 times slower where AES is in hardware (measured). Never
/// installed as the default of the process: two providers in one tree would panic.
fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    PROVIDER
        .get_or_init(|| {
            Arc::new(CryptoProvider {
                cipher_suites: vec![
                    aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256,
                    aws_lc_rs::cipher_suite::TLS13_AES_256_GCM_SHA384,
                ],
                ..aws_lc_rs::default_provider()
            })
        })
        .clone()
}

fn unusable(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::bug(format!("cannot set up TLS ({error})")).with_source(error)
}

/// The server configuration, which requires a certificate of this cluster from every peer.
///
/// # Errors
/// `Configuration`, `Bug`: the identity cannot be used.
pub fn server(identity: &Identity) -> Result<ServerConfig> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(unusable)?
        .with_client_cert_verifier(Arc::new(Acceptor(Checker::new(identity)?)))
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity.key())));
    config.alpn_protocols = Revision::LATEST.alpn_offer();
    // A resumed session would skip the checks, and with them the revocations.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    Ok(config)
}

/// The base client configuration. [`dial`] specializes it for one peer.
///
/// # Errors
/// `Configuration`, `Bug`: the identity cannot be used.
pub fn client(identity: &Identity) -> Result<ClientConfig> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(unusable)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Dialler {
            checker: Checker::new(identity)?,
            expected: identity.name().clone(),
            refusal: Arc::default(),
        }))
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity.key())));
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    Ok(config)
}

/// Receives the reason if the peer is rejected.
pub type RefusalSlot = Arc<OnceLock<Refusal>>;

/// The client configuration for one connection to `expected`, and the slot for the reason of a rejection.
///
/// # Errors
/// `Configuration`: the identity cannot be used.
pub fn dial(
    config: &ClientConfig,
    identity: &Identity,
    expected: &PeerName,
) -> Result<(ClientConfig, RefusalSlot)> {
    let refusal = RefusalSlot::default();
    let mut config = config.clone();
    config
        .dangerous()
        .set_certificate_verifier(Arc::new(Dialler {
            checker: Checker::new(identity)?,
            expected: expected.clone(),
            refusal: refusal.clone(),
        }));
    Ok((config, refusal))
}

/// The certificate checks that client and server share.
#[derive(Debug)]
struct Checker {
    cluster: ClusterId,
    anchor: TrustAnchor<'static>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Checker {
    fn new(identity: &Identity) -> Result<Checker> {
        Ok(Checker {
            cluster: identity.name().cluster,
            anchor: identity.anchor()?,
            algorithms: provider().signature_verification_algorithms,
        })
    }

    fn signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }
}

/// The prefix that rustls adds to our error text.
const GENERAL: &str = "unexpected error: ";

/// Carries the text of a refusal through rustls and QUIC to the peer. As an "invalid certificate" error, it would
/// arrive in Rust's debug format.
fn tls_error(refusal: Refusal) -> rustls::Error {
    rustls::Error::General(refusal.to_string())
}

/// Extracts the text of a [`Refusal`] from the error that the peer received.
pub fn refusal_text(text: &str) -> &str {
    text.strip_prefix(GENERAL).unwrap_or(text)
}

fn no_tls12() -> rustls::Error {
    rustls::Error::General("TLS 1.2 is not supported".to_owned())
}

/// Verifies client certificates.
#[derive(Debug)]
struct Acceptor(Checker);

impl ClientCertVerifier for Acceptor {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let Checker {
            cluster, anchor, ..
        } = &self.0;
        verify(anchor, *cluster, certificate, KeyUsage::client_auth(), now)
            .map(|_| ClientCertVerified::assertion())
            .map_err(tls_error)
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(no_tls12())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}

/// Verifies that the server is the peer that was dialled.
#[derive(Debug)]
struct Dialler {
    checker: Checker,
    expected: PeerName,
    refusal: RefusalSlot,
}

impl Dialler {
    fn check(&self, certificate: &CertificateDer<'_>, now: UnixTime) -> Result<(), Refusal> {
        let Checker {
            cluster, anchor, ..
        } = &self.checker;
        let found = verify(anchor, *cluster, certificate, KeyUsage::server_auth(), now)?;
        if found == self.expected {
            Ok(())
        } else {
            Err(Refusal::OtherPeer {
                expected: self.expected.clone(),
                found,
            })
        }
    }
}

impl ServerCertVerifier for Dialler {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match self.check(certificate, now) {
            Ok(()) => Ok(ServerCertVerified::assertion()),
            Err(refusal) => {
                // Only the first refusal is recorded: a connection has one handshake.
                let _already_set = self.refusal.set(refusal.clone());
                Err(tls_error(refusal))
            }
        }
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(no_tls12())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.checker.signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}
