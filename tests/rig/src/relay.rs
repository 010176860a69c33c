//! A UDP relay that counts the bytes of another process.

use anyhow::Result;
use quarry_common::task::Stop;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::net::UdpSocket;

const DATAGRAM_LEN_MAX: usize = 1 << 16;

/// Relays between the peers of `front` and `server`, and adds the payload of both directions to `bytes`.
pub async fn run(
    front: UdpSocket,
    server: SocketAddr,
    bytes: Arc<AtomicU64>,
    tasks: &Stop,
) -> Result<()> {
    let (front, mut backs) = (Arc::new(front), BTreeMap::new());
    let mut buffer = vec![0; DATAGRAM_LEN_MAX];
    loop {
        let (len, peer) = front.recv_from(&mut buffer).await?;
        bytes.fetch_add(len as u64, Ordering::Relaxed);
        if let Entry::Vacant(entry) = backs.entry(peer) {
            let back = Arc::new(UdpSocket::bind((server.ip(), 0)).await?);
            entry.insert(Arc::clone(&back));
            let (front, bytes) = (Arc::clone(&front), Arc::clone(&bytes));
            tasks.spawn_cancellable("relay", async move {
                let mut buffer = vec![0; DATAGRAM_LEN_MAX];
                while let Ok(len) = back.recv(&mut buffer).await {
                    bytes.fetch_add(len as u64, Ordering::Relaxed);
                    // QUIC repeats a lost datagram.
                    front.send_to(&buffer[..len], peer).await.ok();
                }
            });
        }
        backs[&peer].send_to(&buffer[..len], server).await?;
    }
}
