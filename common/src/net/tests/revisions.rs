//! Negotiation of the protocol revision between current and released peers.

use super::*;
use crate::identity::tls;
use crate::wire::Revision;
use quinn::crypto::rustls::QuicServerConfig;

#[tokio::test]
async fn both_ends_use_the_newest_revision_that_the_client_offers() {
    let (server, _) = server(&meta(1));
    for (client, expected) in [
        (client(), Revision::V1),
        (client().offering(Revision::V1), Revision::V1),
        (client().offering(Revision::V2), Revision::V2),
    ] {
        let (ours, theirs) = meet(&client, &server).await;
        assert_eq!((ours.revision(), theirs.revision()), (expected, expected));
        let limits = (expected == Revision::V2).then(ProcessLimits::current);
        assert_eq!((ours.peer_limits(), theirs.peer_limits()), (limits, limits));
    }
}

/// Connects to a server that speaks only `alpn`, and greets with `welcome`.
async fn connect_to_other_release(alpn: &[u8], welcome: &'static [u8]) -> crate::Result<Revision> {
    let name = meta(1);
    let mut tls = tls::server(&identity(&name)).unwrap();
    tls.alpn_protocols = vec![alpn.to_vec()];
    let crypto = Arc::new(QuicServerConfig::try_from(tls).unwrap());
    let config = quinn::ServerConfig::with_crypto(crypto);
    let server = quinn::Endpoint::server(config, LOOPBACK.parse().unwrap()).unwrap();
    let greet = async {
        let connection = server.accept().await?.await.ok()?;
        let mut stream = connection.open_uni().await.ok()?;
        stream.write_all(welcome).await.ok()?;
        stream.finish().ok()?;
        Some(connection)
    };
    let client = client().offering(Revision::LATEST);
    let connect = client.connect(server.local_addr().unwrap(), &name);
    let (ours, _theirs) = Box::pin(soon(async { tokio::join!(connect, greet) })).await;
    Ok(ours?.revision())
}

#[tokio::test]
async fn a_current_client_connects_to_a_released_server() {
    let connected = connect_to_other_release(b"quarry/1", &[1; 9]).await;
    assert_eq!(connected, Ok(Revision::V1));
}

#[tokio::test]
async fn a_server_without_a_common_revision_is_explained() {
    let connected = connect_to_other_release(b"quarry/99", &[1; 9]).await;
    let error = connected.unwrap_err();
    assert_eq!(error.code, crate::Code::Configuration);
    assert!(error.text.contains("upgrade the older side"), "{error}");
}

#[tokio::test]
async fn an_unknown_welcome_is_explained() {
    let connected = connect_to_other_release(b"quarry/1", &[7; 9]).await;
    let error = connected.unwrap_err();
    assert_eq!(error.code, crate::Code::TooNew);
    assert!(error.text.contains("protocol version 7"), "{error}");
}
