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
    }
}

#[tokio::test]
async fn a_current_client_connects_to_a_released_server() {
    let name = meta(1);
    let mut tls = tls::server(&identity(&name)).unwrap();
    tls.alpn_protocols = vec![b"quarry/1".to_vec()];
    let crypto = Arc::new(QuicServerConfig::try_from(tls).unwrap());
    let config = quinn::ServerConfig::with_crypto(crypto);
    let released = quinn::Endpoint::server(config, LOOPBACK.parse().unwrap()).unwrap();
    let welcome = async {
        let connection = released.accept().await.unwrap().await.unwrap();
        let mut stream = connection.open_uni().await.unwrap();
        stream.write_all(&[1; 9]).await.unwrap();
        stream.finish().unwrap();
        connection
    };
    let client = client().offering(Revision::LATEST);
    let connect = client.connect(released.local_addr().unwrap(), &name);
    let (ours, _theirs) = Box::pin(soon(async { tokio::join!(connect, welcome) })).await;
    assert_eq!(ours.unwrap().revision(), Revision::V1);
}
