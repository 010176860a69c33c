//! Tests of a server that receives on several sockets. It has one per worker thread.

use super::proxy::Proxy;
use super::*;
use crate::error::Code;

async fn echoes(connection: &Connection) {
    let requests = Requests::new(connection, StreamType::MetaRequests);
    assert_eq!(requests.call("b".into(), SOON).await.unwrap(), "b");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn servers_dial_each_other_from_their_shared_ports() {
    let servers: Vec<_> = (1..=4).map(|id| (meta(id), server(&meta(id)))).collect();
    for (_, (endpoint, _)) in &servers {
        serve_echo(endpoint.clone());
    }
    for (_, (dialer, _)) in &servers {
        for (name, (_, address)) in &servers {
            echoes(&soon(dialer.connect(*address, name)).await.unwrap()).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_second_server_on_the_port_is_refused() {
    let (_first, address) = server(&meta(1));
    let error = Endpoint::server(identity(&meta(1)), address, |_, _| true).unwrap_err();
    assert_eq!(error.code, Code::Configuration);
    assert!(error.text.contains("another process"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_client_whose_address_changes_is_not_reset_and_can_connect_again() {
    let (server, address) = server(&meta(1));
    serve_echo(server);
    let proxy = Proxy::start(address, Duration::ZERO);
    let client = client();
    let old = soon(client.connect(proxy.address, &meta(1))).await.unwrap();
    let requests = Requests::new(&old, StreamType::MetaRequests);
    requests.call("b".into(), SOON).await.unwrap();
    // Most of these addresses belong to a socket that does not know the connection.
    for _ in 0..6 {
        proxy.change_address().await;
        let call = requests.call(vec![0; 100].into(), Duration::from_millis(50));
        assert_eq!(call.await.unwrap_err().code, Code::Disconnected);
    }
    assert!(!old.is_closed(), "{}", old.closed().await);
    echoes(&soon(client.connect(proxy.address, &meta(1))).await.unwrap()).await;
}

#[tokio::test]
async fn a_restart_with_another_number_of_sockets_resets_all_connections() {
    let own = identity(&meta(1));
    let start = |threads: usize, listen: SocketAddr| {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder
            .worker_threads(threads)
            .enable_all()
            .build()
            .unwrap();
        let entered = runtime.enter();
        let endpoint = Endpoint::server(Arc::clone(&own), listen, |_, _| true).unwrap();
        let address = endpoint.local_addr().unwrap();
        serve_echo(endpoint);
        drop(entered);
        (runtime, address)
    };
    let stop = |runtime: tokio::runtime::Runtime| tokio::task::spawn_blocking(|| drop(runtime));
    let (first, address) = start(4, LOOPBACK.parse().unwrap());
    let (mut connections, mut relays) = (Vec::new(), Vec::new());
    for _ in 0..6 {
        let proxy = Proxy::start(address, Duration::ZERO);
        connections.push(
            soon(client().connect(proxy.address, &meta(1)))
                .await
                .unwrap(),
        );
        relays.push(proxy);
    }
    // As in a crash, the clients do not hear that the connections are closed.
    relays.iter().for_each(|proxy| proxy.limit(0));
    stop(first).await.unwrap();
    let (second, _) = start(3, address);
    tokio::time::sleep(Duration::from_millis(50)).await;
    relays.iter().for_each(|proxy| proxy.limit(usize::MAX));
    let mut errors = Vec::new();
    for connection in &connections {
        let requests = Requests::new(connection, StreamType::MetaRequests);
        let _reset = requests.call(vec![0; 100].into(), SOON).await;
        errors.push(connection.closed().await);
    }
    stop(second).await.unwrap();
    for error in errors {
        assert!(error.text.contains("the peer restarted"), "{error}");
    }
}
