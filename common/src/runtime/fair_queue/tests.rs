use super::*;
use crate::task::poll_once;
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::Poll;

const LONG: Duration = Duration::from_secs(3_600);

type Request<'a> = Pin<Box<dyn Future<Output = Result<Permit>> + 'a>>;

fn queue(slots: usize, waiting: usize) -> (FairQueue, Refusals) {
    let (capacity, refusals) = (Capacity { slots, waiting }, Refusals::default());
    let queue = FairQueue::new("the server", "tests", capacity, &refusals);
    (queue, refusals)
}

fn request(queue: &FairQueue, client: ClientId, cost: usize) -> Request<'_> {
    // These tests poll many requests in one turn of their task.
    Box::pin(tokio::task::unconstrained(queue.admit(client, cost, LONG)))
}

fn assert_empty(queue: &FairQueue) {
    lock(&queue.0.state).assert_empty();
}

/// Serves 2,000 admitted requests in order. Each client keeps `depth` requests of `cost` open. Returns the number
/// served for each.
fn served(slots: usize, clients: &[(usize, usize)]) -> Vec<usize> {
    let (queue, _) = queue(slots, 100_000);
    let ids: Vec<ClientId> = clients.iter().map(|_| ClientId::unique()).collect();
    served_by(&queue, &ids, clients)
}

fn served_by(queue: &FairQueue, ids: &[ClientId], clients: &[(usize, usize)]) -> Vec<usize> {
    let new = |at: usize| (at, request(queue, ids[at], clients[at].1));
    let all = (0..clients.len()).flat_map(|at| std::iter::repeat_n(at, clients[at].0));
    let mut open: Vec<_> = all.map(new).collect();
    let (mut admitted, mut counts) = (VecDeque::new(), vec![0; clients.len()]);
    for _ in 0..2_000 {
        open.retain_mut(|(at, request)| match poll_once(Pin::new(request)) {
            Poll::Ready(permit) => {
                admitted.push_back((*at, permit.unwrap()));
                false
            }
            Poll::Pending => true,
        });
        let (at, permit) = admitted.pop_front().expect("the queue is never idle");
        drop(permit);
        counts[at] += 1;
        open.push(new(at));
    }
    drop((open, admitted));
    assert_empty(queue);
    counts
}

#[tokio::test]
async fn a_greedy_client_gets_no_more_than_one_that_just_keeps_busy() {
    for slots in [1, 16] {
        let counts = served(slots, &[(200, 1), (10, 1)]);
        assert!(counts[1] * 100 >= counts[0] * 85, "{slots}: {counts:?}");
    }
}

#[tokio::test]
async fn expensive_requests_count_for_more() {
    let counts = served(64, &[(50, 8), (50, 1)]);
    assert!(counts[1] >= 5 * counts[0] && counts[0] > 100, "{counts:?}");
}

#[tokio::test]
async fn a_newcomer_finds_a_slot_beside_greedy_clients() {
    let (queue, refusals) = queue(512, 0);
    let mut permits = Vec::new();
    for expected in [384, 96, 24] {
        let (client, before) = (ClientId::unique(), permits.len());
        while let Ok(permit) = queue.admit(client, 1, Duration::ZERO).await {
            permits.push(permit);
        }
        assert_eq!(permits.len() - before, expected);
    }
    assert!(request(&queue, ClientId::unique(), 1).await.is_ok());
    assert_eq!(refusals.report().count, 3);
}

#[tokio::test]
async fn one_client_cannot_fill_the_waiting_places() {
    let (queue, _) = queue(1, 10);
    let _held = queue.resume(ClientId::unique(), 1);
    let (greedy, mut waiting) = (ClientId::unique(), Vec::new());
    for client in [greedy; 20].into_iter().chain([ClientId::unique()]) {
        let mut request = request(&queue, client, 1);
        match poll_once(Pin::new(&mut request)) {
            Poll::Ready(refused) => assert_eq!(refused.unwrap_err().code, Code::Overloaded),
            Poll::Pending => waiting.push((client == greedy, request)),
        }
    }
    let is_greedy: Vec<bool> = waiting.iter().map(|(is_greedy, _)| *is_greedy).collect();
    assert_eq!(is_greedy, [true, true, true, true, true, false]);
}

#[tokio::test]
async fn requests_that_time_out_or_are_dropped_leave_nothing_behind() {
    let (queue, refusals) = queue(1, 10);
    let client = ClientId::unique();
    let held = request(&queue, client, 5).await.unwrap();
    let late = queue.admit(client, 1, Duration::from_millis(1)).await;
    assert_eq!(late.unwrap_err().code, Code::Overloaded);
    let mut unclaimed = request(&queue, client, 1);
    assert!(poll_once(Pin::new(&mut unclaimed)).is_pending());
    drop(held);
    assert_eq!(lock(&queue.0.state).used(), 1);
    drop(unclaimed);
    assert_empty(&queue);
    assert_eq!(refusals.report().count, 1);
}

#[tokio::test]
async fn a_quantum_keeps_the_requests_of_a_client_together() {
    let queue = queue(100, 1_000).0.with_quantum(4);
    let mut held: Vec<Permit> = (0..100)
        .map(|_| queue.resume(ClientId::unique(), 1))
        .collect();
    let ids = [ClientId::unique(), ClientId::unique()];
    let mut open: Vec<_> = (0..16)
        .map(|n| (n % 2, request(&queue, ids[n % 2], 1)))
        .collect();
    let (mut order, mut permits) = (Vec::new(), Vec::new());
    while !open.is_empty() {
        open.retain_mut(|(at, request)| match poll_once(Pin::new(request)) {
            Poll::Ready(permit) => {
                order.push(*at);
                permits.push(permit.unwrap());
                false
            }
            Poll::Pending => true,
        });
        drop(held.pop().expect("there are enough slots for all"));
    }
    // The last request of a run is admitted together with the first of the next.
    for round in order.chunks(8) {
        assert!(round[..3] == [0; 3] && round[5..] == [1; 3], "{order:?}");
    }
}

fn connection_of(uid: u32) -> ClientId {
    ClientId::unique().of_user(Uid(uid))
}

#[tokio::test]
async fn two_hundred_connections_of_a_user_get_one_share_and_divide_it() {
    for (slots, limit) in [(1, None), (16, None), (64, None), (1_000, Some(16))] {
        let (queue, _) = queue(slots, 100_000);
        if let Some(limit) = limit {
            queue.set_contended_limit(limit);
        }
        let ids: Vec<_> = (0..=200).map(|at| connection_of(at.min(1))).collect();
        let mut clients = [(1, 1); 201];
        clients[0] = (40, 1);
        let counts = served_by(&queue, &ids, &clients);
        assert!((900..=1_100).contains(&counts[0]), "{slots}: {counts:?}");
        assert!(
            counts.iter().all(|count| *count >= 3),
            "{slots}: {counts:?}"
        );
    }
}

#[tokio::test]
async fn users_behind_one_connection_have_a_share_each() {
    let gateway = ClientId::unique();
    let ids = [1, 2].map(|uid| gateway.of_user(Uid(uid)));
    let counts = served_by(&queue(16, 1_000).0, &ids, &[(200, 1), (10, 1)]);
    assert!(counts[1] >= 900, "{counts:?}");
}

#[tokio::test]
async fn greedy_clients_leave_slots_to_their_own_user_and_to_others() {
    let (queue, _) = queue(512, 0);
    let mut permits = Vec::new();
    for (uid, expected) in [(1, 384), (1, 55), (1, 8), (1, 1), (1, 0), (2, 48)] {
        let (client, before) = (connection_of(uid), permits.len());
        while let Ok(permit) = queue.admit(client, 1, Duration::ZERO).await {
            permits.push(permit);
        }
        assert_eq!(permits.len() - before, expected);
    }
}

#[tokio::test]
async fn one_user_cannot_fill_the_waiting_places_and_is_named() {
    let (queue, refusals) = queue(1, 100);
    let _held = queue.resume(ClientId::unique(), 1);
    let waiting = |uid, count| {
        let mut all: Vec<_> = (0..count)
            .map(|_| request(&queue, connection_of(uid), 1))
            .collect();
        all.retain_mut(|request| poll_once(Pin::new(request)).is_pending());
        all
    };
    let (greedy, modest) = (waiting(1, 200), waiting(2, 10));
    assert_eq!((greedy.len(), modest.len()), (75, 10));
    let (uid, percent) = (Uid(1), 100);
    assert_eq!(refusals.busiest_users(), [UserLoad { uid, percent }]);
}

#[tokio::test]
async fn the_contended_limit_spares_a_user_who_is_alone() {
    let (queue, _) = queue(100, 0);
    queue.set_contended_limit(4);
    let admit = |uid| queue.admit(connection_of(uid), 10, Duration::ZERO);
    let held = [admit(1).await, admit(1).await, admit(2).await];
    assert!(held.iter().all(Result::is_ok));
    assert!(admit(1).await.is_err());
}
