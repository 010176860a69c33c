//! Files that are published concurrently share a request, and each still gets its own result.

use super::*;
use quarry_common::wire::meta::Op;
use std::sync::Mutex;
use tokio::task::JoinSet;

const FILES: u8 = 40;

/// A cluster with the file `/7`, a client, and the length of each list of operations that the cluster receives.
async fn cluster() -> (Fake, Client, Arc<Mutex<Vec<usize>>>) {
    let fake = Fake::new(3);
    let client = fake.client().await;
    publish(&client, b"/7", b"old").await;
    let lists = Arc::new(Mutex::new(Vec::new()));
    let seen = lists.clone();
    fake.state().faults.refuses = Some(Box::new(move |op| {
        if let Op::List { ops, .. } = op {
            seen.lock().unwrap().push(ops.len());
        }
        None
    }));
    (fake, client, lists)
}

/// Publishes `/0` to `/39` at once, each with its number as contents, and returns those that failed.
async fn publish_all(client: &Client, replace: bool) -> Vec<(u8, Code)> {
    let mut tasks = JoinSet::new();
    for number in 0..FILES {
        let client = client.clone();
        tasks.spawn(async move {
            let options = PublishOptions {
                replace,
                ..PublishOptions::default()
            };
            let (path, contents) = (format!("/{number}"), vec![number; usize::from(number) + 1]);
            match client
                .publish(path.as_bytes(), &contents[..], options)
                .await
            {
                Ok(attr) => assert_eq!(attr.size, contents.len() as u64, "another file's reply"),
                Err(error) => return Some((number, error.code)),
            }
            None
        });
    }
    tasks.join_all().await.into_iter().flatten().collect()
}

async fn read(client: &Client, number: u8) -> Vec<u8> {
    let (path, mut found) = (format!("/{number}"), Vec::new());
    let read = client.read_to(path.as_bytes(), &mut found, None, None);
    read.await.unwrap();
    found
}

async fn assert_stored(client: &Client, numbers: impl Iterator<Item = u8>) {
    for number in numbers {
        let expected = vec![number; usize::from(number) + 1];
        assert_eq!(read(client, number).await, expected);
    }
}

#[tokio::test]
async fn concurrent_files_share_one_request() {
    let (_, client, lists) = cluster().await;
    assert_eq!(publish_all(&client, true).await, []);
    assert_eq!(*lists.lock().unwrap(), [usize::from(FILES)]);
    assert_stored(&client, 0..FILES).await;
}

#[tokio::test]
async fn a_refused_file_fails_no_other() {
    let (_, client, lists) = cluster().await;
    assert_eq!(publish_all(&client, false).await, [(7, Code::Exists)]);
    assert_eq!(lists.lock().unwrap().len(), 1);
    assert_stored(&client, (0..FILES).filter(|number| *number != 7)).await;
    assert_eq!(read(&client, 7).await, b"old");
}

#[tokio::test]
async fn a_group_with_an_unknown_outcome_is_not_sent_again() {
    let (fake, client, _) = cluster().await;
    fake.state().faults.ends_session = Some(|op| matches!(op, Op::List { .. }));
    fake.state().faults.forgets_answers = true;
    client.unlink(b"/7").await.unwrap();
    // Sent again, each file would fail because it exists.
    assert_eq!(publish_all(&client, false).await, []);
    assert!(fake.state().faults.ends_session.is_none());
    assert_stored(&client, 0..FILES).await;
}

#[tokio::test(start_paused = true)]
async fn a_group_that_is_held_up_does_not_hold_up_later_files() {
    let (fake, client, _) = cluster().await;
    fake.state().faults.answer_late = Duration::from_secs(2);
    let slow = client.clone();
    let slow = tokio::spawn(async move { publish(&slow, b"/slow", b"x").await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(fake.state().faults.answer_late.is_zero());
    assert_eq!(publish_all(&client, true).await, []);
    assert!(!slow.is_finished());
    slow.await.unwrap();
}
