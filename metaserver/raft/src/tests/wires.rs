//! Datagram relays between the members of a test group, which a test can cut or slow down.

use quarry_common::ids::ServerId;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The longest datagram.
const DATAGRAM_LEN_MAX: usize = 65_536;

#[derive(Default)]
struct State {
    /// Where each member listens now.
    at: HashMap<ServerId, SocketAddr>,
    /// The members that can neither send nor receive.
    cut_off: HashSet<ServerId>,
    /// The members that can send but not receive.
    deaf: HashSet<ServerId>,
    /// The pairs of members that cannot reach each other.
    apart: HashSet<(ServerId, ServerId)>,
    /// The one-way delay of every datagram.
    delay: Duration,
    /// Ends the relay to a member.
    relays: HashMap<ServerId, CancellationToken>,
}

impl State {
    fn member_at(&self, address: SocketAddr) -> Option<ServerId> {
        let mut members = self.at.iter();
        members.find(|(_, at)| **at == address).map(|(id, _)| *id)
    }

    fn passes(&self, from: Option<ServerId>, to: Option<ServerId>) -> bool {
        let is_cut_off = |id: Option<ServerId>| id.is_some_and(|id| self.cut_off.contains(&id));
        let is_deaf = to.is_some_and(|id| self.deaf.contains(&id));
        let are_apart = from.zip(to).is_some_and(|(from, to)| {
            self.apart.contains(&(from, to)) || self.apart.contains(&(to, from))
        });
        !is_cut_off(from) && !is_cut_off(to) && !is_deaf && !are_apart
    }
}

type Line = Box<dyn Fn(&[u8]) + Send + Sync>;

/// All wires. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Wires(Arc<Mutex<State>>);

impl Wires {
    /// Starts a relay to a member, and returns the address that the others use.
    pub(super) async fn relay(&self, to: ServerId) -> String {
        let inside = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let address = inside.local_addr().unwrap().to_string();
        let open = CancellationToken::new();
        self.0.lock().unwrap().relays.insert(to, open.clone());
        let carry = carry(self.clone(), to, inside, open.clone());
        tokio::spawn(open.run_until_cancelled_owned(carry));
        address
    }

    /// Closes a member's address permanently.
    pub(super) fn close(&self, id: ServerId) {
        self.0.lock().unwrap().relays[&id].cancel();
    }

    /// Sets the address at which a member listens.
    pub(super) fn set(&self, id: ServerId, at: SocketAddr) {
        self.0.lock().unwrap().at.insert(id, at);
    }

    pub(super) fn delay(&self, delay: Duration) {
        self.0.lock().unwrap().delay = delay;
    }

    /// Returns a function that sends datagrams from `socket` to `to`, in order and after the current delay.
    fn line(&self, socket: Arc<UdpSocket>, to: SocketAddr) -> Line {
        let (queue, mut queued) = mpsc::unbounded_channel::<(Instant, Vec<u8>)>();
        tokio::spawn(async move {
            while let Some((due, datagram)) = queued.recv().await {
                if due > Instant::now() {
                    tokio::time::sleep_until(due).await;
                }
                let _lost = socket.send_to(&datagram, to).await;
            }
        });
        let wires = self.clone();
        Box::new(move |datagram| {
            let due = Instant::now() + wires.0.lock().unwrap().delay;
            let _lost = queue.send((due, datagram.to_vec()));
        })
    }

    pub(super) fn cut_off(&self, id: ServerId) {
        self.0.lock().unwrap().cut_off.insert(id);
    }

    pub(super) fn deafen(&self, id: ServerId) {
        self.0.lock().unwrap().deaf.insert(id);
    }

    pub(super) fn part(&self, one: ServerId, other: ServerId) {
        self.0.lock().unwrap().apart.insert((one, other));
    }

    pub(super) fn heal(&self, id: ServerId) {
        let mut state = self.0.lock().unwrap();
        state
            .apart
            .retain(|(one, other)| *one != id && *other != id);
        state.cut_off.remove(&id);
        state.deaf.remove(&id);
    }

    /// The destination of a datagram to a member, unless it is dropped.
    fn passes(&self, from: SocketAddr, to: ServerId) -> Option<SocketAddr> {
        let state = self.0.lock().unwrap();
        let passes = state.passes(state.member_at(from), Some(to));
        passes.then(|| state.at.get(&to).copied())?
    }

    fn passes_back(&self, from: ServerId, to: SocketAddr) -> bool {
        let state = self.0.lock().unwrap();
        state.passes(Some(from), state.member_at(to))
    }
}

/// Forwards the datagrams from `inside` to the member, and its replies back.
async fn carry(wires: Wires, to: ServerId, inside: Arc<UdpSocket>, open: CancellationToken) {
    let mut buffer = vec![0; DATAGRAM_LEN_MAX];
    let mut ways: HashMap<(SocketAddr, SocketAddr), Line> = HashMap::new();
    loop {
        // An error reports an earlier datagram that reached a closed port.
        let Ok((len, from)) = inside.recv_from(&mut buffer).await else {
            continue;
        };
        let Some(at) = wires.passes(from, to) else {
            continue;
        };
        let line = match ways.entry((from, at)) {
            Entry::Occupied(line) => line.into_mut(),
            Entry::Vacant(vacant) => {
                let way = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
                way.connect(at).await.unwrap();
                let back = carry_back(
                    wires.clone(),
                    to,
                    from,
                    Arc::clone(&way),
                    Arc::clone(&inside),
                );
                tokio::spawn(open.clone().run_until_cancelled_owned(back));
                vacant.insert(wires.line(way, at))
            }
        };
        line(&buffer[..len]);
    }
}

async fn carry_back(
    wires: Wires,
    from: ServerId,
    to: SocketAddr,
    way: Arc<UdpSocket>,
    inside: Arc<UdpSocket>,
) {
    let line = wires.line(inside, to);
    let mut buffer = vec![0; DATAGRAM_LEN_MAX];
    loop {
        let Ok(len) = way.recv(&mut buffer).await else {
            continue;
        };
        if wires.passes_back(from, to) {
            line(&buffer[..len]);
        }
    }
}
