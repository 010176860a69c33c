//! Sessions, and requests that are rejected, delayed or lose their replies.

use super::*;
use bytes::Bytes;
use quarry_client::SharedFile;

#[tokio::test]
async fn a_mutation_whose_answer_was_lost_happens_once() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let options = OpenOptions {
        write: true,
        create: true,
        ..OpenOptions::default()
    };
    let mut file = client.open(b"/log", options).await.unwrap();
    fake.state().faults.answers_lost = 2;
    assert_eq!(file.append(Bytes::from_static(b"one")).await.unwrap(), 0);
    assert_eq!(file.append(Bytes::from_static(b"two")).await.unwrap(), 3);
    assert_eq!(fake.state().meta.appends, 2);
    assert_eq!(read(&client, b"/log").await.unwrap(), b"onetwo");
}

#[tokio::test]
async fn a_request_open_when_its_session_is_lost_has_its_answer_or_is_unknown() {
    for forgets_answers in [false, true] {
        let fake = Fake::new(3);
        let client = fake.client().await;
        client.mkdir(b"/before", 0o755).await.unwrap();
        // The reply is lost with the session.
        let lost = client.clone();
        fake.state().faults.answers_lost = 1;
        let request = tokio::spawn(async move { lost.mkdir(b"/dir", 0o755).await });
        while fake.state().faults.answers_lost > 0 {
            tokio::task::yield_now().await;
        }
        fake.state().faults.forgets_answers = forgets_answers;
        fake.state().faults.sessions_lost = true;
        match request.await.unwrap() {
            Ok(_) => assert!(!forgets_answers),
            Err(error) => {
                assert!(
                    forgets_answers && error.code == Code::UnknownOutcome,
                    "{error}"
                );
                assert!(error.text.contains("/dir"), "{error}");
            }
        }
        client.mkdir(b"/after", 0o755).await.unwrap();
    }
}

#[tokio::test]
async fn a_request_refused_by_a_lost_session_is_done_in_a_new_one() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    client.mkdir(b"/before", 0o755).await.unwrap();
    fake.state().faults.sessions_lost = true;
    client.mkdir(b"/after", 0o755).await.unwrap();
    publish(&client, b"/after/file", &content(MIB))
        .await
        .unwrap();
}

/// The reader has been consumed, so only the caller can write the data again.
#[tokio::test]
async fn an_upload_whose_session_was_lost_says_that_it_is_to_be_done_again() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    publish(&client, b"/before", &content(MIB)).await.unwrap();
    fake.state().faults.sessions_lost = true;
    let lost = publish(&client, b"/file", &content(MIB)).await.unwrap_err();
    assert_eq!(lost.code, Code::SessionLost, "{lost}");
    assert_eq!(
        read(&client, b"/file").await.unwrap_err().code,
        Code::NotFound
    );
    publish(&client, b"/file", &content(MIB)).await.unwrap();
    assert!(read(&client, b"/file").await.unwrap() == content(MIB));
}

#[tokio::test]
async fn a_request_that_was_lost_before_its_session_was_is_done_in_a_new_one() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    client.mkdir(b"/before", 0o755).await.unwrap();
    let lost = client.clone();
    fake.state().faults.requests_lost = 1;
    let request = tokio::spawn(async move { lost.mkdir(b"/once", 0o755).await });
    while fake.state().faults.requests_lost > 0 {
        tokio::task::yield_now().await;
    }
    fake.state().faults.sessions_lost = true;
    request.await.unwrap().unwrap();
    client.stat(b"/once").await.unwrap();
}

#[tokio::test]
async fn a_mutation_that_was_refused_each_time_is_known_not_to_be_done() {
    let fake = Fake::new(3);
    let client = short_deadline_client(&fake).await;
    client.mkdir(b"/before", 0o755).await.unwrap();
    fake.state().faults.overloaded = u32::MAX;
    let error = client.mkdir(b"/dir", 0o755).await.unwrap_err();
    assert_eq!(error.code, Code::Overloaded, "{error}");
    fake.state().faults.requests_lost = 1;
    let error = client.mkdir(b"/dir", 0o755).await.unwrap_err();
    assert_eq!(error.code, Code::UnknownOutcome, "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_request_that_waits_for_others_goes_on_when_they_have_their_answers() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    client.mkdir(b"/opens-the-session", 0o755).await.unwrap();
    fake.state().faults.long_answers = true;
    fake.state().faults.answer_late = Duration::from_millis(300);
    let late = client.mkdir(b"/answered-late", 0o755);
    let next = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        client.mkdir(b"/next", 0o755).await
    };
    let both = Box::pin(async { tokio::join!(late, next) });
    let both = tokio::time::timeout(Duration::from_secs(5), both).await;
    let (late, next) = both.expect("the second request wakes when the first has its reply");
    late.unwrap();
    next.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_long_read_is_reported_as_open_and_a_short_read_needs_no_session() {
    let fake = Fake::new(3);
    publish(&fake.client().await, b"/file", &content(MIB))
        .await
        .unwrap();
    let sessions = fake.state().meta.sessions;
    let client = fake.client().await;
    let inode = client.stat(b"/file").await.unwrap().inode;
    assert!(read(&client, b"/file").await.unwrap() == content(MIB));
    let long = Duration::from_secs(25);
    tokio::time::sleep(long).await;
    assert_eq!(fake.state().meta.sessions, sessions);
    // The output is never consumed.
    let (mut writer, _reader) = tokio::io::duplex(1_000);
    let reading = client.clone();
    let slow =
        tokio::spawn(async move { reading.read_to(b"/file", &mut writer, None, None).await });
    tokio::time::sleep(long).await;
    assert_eq!(fake.state().meta.sessions, sessions + 1);
    assert_eq!(fake.state().meta.announced, [inode]);
    slow.abort();
    tokio::time::sleep(long).await;
    assert!(fake.state().meta.announced.is_empty());
    let _file = client.open(b"/file", OpenOptions::reading()).await.unwrap();
    tokio::time::sleep(long).await;
    assert_eq!(fake.state().meta.announced, [inode]);
}

#[tokio::test]
async fn closing_ends_the_session() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    client.mkdir(b"/dir", 0o755).await.unwrap();
    client.close().await.unwrap();
    assert_eq!(fake.state().meta.closed, 1);
}

/// Two clients have a file open; the first has written to it without a lock and not synced, and lost its session.
async fn cut_off(fake: &Fake) -> (Client, Arc<SharedFile>, Arc<SharedFile>) {
    let (client, other) = (fake.client().await, fake.client().await);
    let inode = client.create(b"/file", 0o644, true).await.unwrap().inode;
    let file = client.open_shared(inode).await.unwrap().0;
    let theirs = other.open_shared(inode).await.unwrap().0;
    // Earlier writes by other clients are no conflict, even if this client has not read them.
    theirs.write_at(0, content(MIB).into()).await.unwrap();
    theirs.sync().await.unwrap();
    client.stat(b"/").await.unwrap();
    file.write_at(5, b"mine"[..].into()).await.unwrap();
    file.write_at(200_000, vec![7; 300_000].into())
        .await
        .unwrap();
    fake.state().faults.sessions_lost = true;
    (client, file, theirs)
}

#[tokio::test]
async fn writes_of_a_lost_session_do_not_replace_later_foreign_writes() {
    for (offset, len) in [(8, 1), (199_999, 2), (400_000, 200_000)] {
        let fake = Fake::new(3);
        let (client, file, theirs) = cut_off(&fake).await;
        client.mkdir(b"/noticed", 0o755).await.unwrap();
        theirs.write_at(offset, vec![9; len].into()).await.unwrap();
        theirs.sync().await.unwrap();
        let expected = read(&client, b"/file").await.unwrap();
        let error = file.sync().await.unwrap_err();
        assert_eq!(error.code, Code::Io, "{error}");
        assert!(
            error.text.contains("another client has since written"),
            "{error}"
        );
        assert!(read(&client, b"/file").await.unwrap() == expected);
        // A new open works.
        let again = client.open_shared(theirs.inode()).await.unwrap().0;
        again.write_at(8, b"again"[..].into()).await.unwrap();
        again.sync().await.unwrap();
    }
}

#[tokio::test]
async fn writes_of_a_lost_session_are_committed_if_nothing_conflicts() {
    let fake = Fake::new(3);
    let (client, file, theirs) = cut_off(&fake).await;
    client.mkdir(b"/noticed", 0o755).await.unwrap();
    for (offset, len) in [(9, 199_991), (500_000, 10)] {
        theirs.write_at(offset, vec![9; len].into()).await.unwrap();
    }
    theirs.sync().await.unwrap();
    file.sync().await.unwrap();
    let mut expected = content(MIB);
    expected[5..9].copy_from_slice(b"mine");
    expected[9..200_000].fill(9);
    expected[200_000..500_000].fill(7);
    expected[500_000..500_010].fill(9);
    assert!(read(&client, b"/file").await.unwrap() == expected);
}
