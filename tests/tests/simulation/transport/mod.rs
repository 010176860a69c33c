//! The QUIC transport alone: every call returns the right bytes or an error, and ends once the faults stop.

mod echo;
mod ring;

use crate::world::{block_on, within};
use echo::REFUSED_AFTER;
use quarry_common::net::BUFFER_LEN;
use quarry_common::task;
use quarry_simulator::{run, run_in_child, test, test_name};
use std::time::Duration;
use tokio::time::sleep;

const STOPPED: &str = "sending stopped by peer";

#[test]
fn a_hundred_seeds_pass_with_the_same_trace_twice() {
    run(|seed| block_on(ring::simulate(seed)));
    let mut logs = String::new();
    for seed in 0..100 {
        // Logging must not change a run either.
        let [first, second] =
            ["quarry=info,simulation=info", "off"].map(|log| run_in_child(&test_name(), seed, log));
        for run in [&first, &second] {
            assert!(run.passed, "seed {seed} has failed:\n{}", run.output);
        }
        let traces = [&first, &second].map(|run| run.output.lines().last());
        assert_eq!(traces[0], traces[1], "seed {seed} is not deterministic");
        logs += &first.output;
    }
    for outcome in [
        "Request failed",
        "Stream failed",
        "the peer restarted",
        "the peer timed out",
        STOPPED,
    ] {
        assert!(logs.contains(outcome), "no seed has logged '{outcome}'");
    }
}

#[test]
fn a_write_fails_if_it_is_refused_while_both_windows_are_full() {
    test(|| {
        let nodes = echo::nodes(2);
        let (sender, receiver) = (nodes[0].clone(), nodes[1].clone());
        receiver.host.spawn(move || {
            block_on(async {
                let _peers = nodes[1].listen();
                std::future::pending::<()>().await;
            });
        });
        let sending = sender
            .host
            .spawn(move || block_on(write_until_refused(sender, receiver)));
        sending.join().unwrap();
    });
}

async fn write_until_refused(sender: echo::Node, receiver: echo::Node) {
    let peers = sender.listen();
    // The receiver starts meanwhile.
    sleep(Duration::from_secs(1)).await;
    let peer = receiver.dial_from(&peers).await.unwrap();
    // The same write with quinn alone hangs, which shows that both windows were full.
    let (mut send, mut pieces) = echo::open_unwanted(&peer).await.unwrap();
    let control = task::spawn(async move { send.write_all_chunks(&mut pieces).await });
    let fill_send_window = async {
        // By then the streams' windows are full. Nothing more is acknowledged until after the refusals have arrived.
        sleep(REFUSED_AFTER / 2).await;
        sender.host.cut(receiver.host, REFUSED_AFTER);
        echo::stream(&peer, BUFFER_LEN).await.unwrap();
    };
    // A task of its own, so that nothing else polls it again.
    let same_peer = peer.clone();
    let refused = task::spawn(async move { echo::refused_stream(&same_peer).await });
    let both = async { tokio::join!(refused, fill_send_window) };
    let (refused, ()) = within(Duration::from_secs(60), "the refused write", both).await;
    let error = refused.unwrap().unwrap();
    assert!(error.text.contains(STOPPED), "{error}");
    sleep(Duration::from_secs(60)).await;
    assert!(
        !control.is_finished(),
        "quinn has reported the refusal itself: net/streams/write.rs may be obsolete"
    );
}
