//! Tests the store, and repositories in it, against the mock server.

use super::mock::{Conditions, Fault, Mock};
use crate::format::ids::BackupId;
use crate::repository::blobs::Blobs;
use crate::repository::gc::prune;
use crate::repository::tests::trees::{Tree, back_up, old_entries, read_back, tree};
use crate::repository::{Repository, is_archived};
use crate::store::{Object, Pending, Store};
use crate::verify::verify;
use bytes::Bytes;
use quarry_common::error::Code;
use std::collections::HashSet;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

async fn init(mock: &Mock) -> Arc<Repository> {
    let store = Arc::new(mock.client(&[]));
    Arc::new(Repository::init(store, None).await.unwrap())
}

/// A tree, and one that keeps a quarter of its files, so that a prune repacks what the first one stored.
fn trees() -> (Tree, Tree) {
    let first = tree(1, 4, 20_000);
    let mut second = first.clone();
    for files in second.values_mut() {
        files.retain(|name, _| name == "3");
    }
    (first, second)
}

async fn assert_clean(repository: &Arc<Repository>, deep: bool) {
    let report = verify(repository, deep, &Arc::default()).await.unwrap();
    assert!(report.is_clean(), "{report:?}");
}

/// Initializes, backs up twice, forgets, prunes, restores and verifies.
async fn life_cycle(mock: &Mock) {
    let repository = init(mock).await;
    let (first, second) = trees();
    let (old, _) = back_up(&repository, &first).await.unwrap();
    let (new, _) = back_up(&repository, &second).await.unwrap();
    repository.forget(vec![old]).await.unwrap();
    assert!(prune(&repository, None, true).await.unwrap().removed > 0);
    assert!(read_back(&repository, &new).await.unwrap() == second);
    assert_eq!(repository.ids().await.unwrap(), [new]);
    assert_clean(&repository, true).await;
    assert!(mock.names("running/").is_empty() && mock.names("garbage/").is_empty());
    let packs = mock.names("packs/");
    for copy in mock.names("trees/") {
        assert!(packs.contains(&copy.replace("trees/", "packs/")), "{copy}");
    }
}

#[tokio::test]
async fn a_transient_failure_of_every_request_ends_nothing() {
    for fault in [
        Fault::Reset,
        Fault::ResetAfter,
        Fault::Truncate,
        Fault::Status(400, "RequestTimeout"),
        Fault::Status(409, "ConditionalRequestConflict"),
        Fault::Status(429, "TooManyRequests"),
        Fault::Status(503, "SlowDown"),
    ] {
        println!("{fault:?}");
        let mock = Mock::start().await;
        // Every other request with the same method and target fails, beginning with the first.
        let mut failed = HashSet::new();
        mock.inject(move |request| {
            let key = format!("{} {}", request.method, request.target);
            (!failed.remove(&key) && failed.insert(key)).then_some(fault)
        });
        life_cycle(&mock).await;
    }
}

#[tokio::test]
async fn a_permanent_failure_is_not_retried_and_names_the_remedy() {
    let mock = Mock::start().await;
    let store = mock.client(&[]);
    for (status, name, code, remedy) in [
        (403, "AccessDenied", Code::AccessDenied, "allow these"),
        (
            403,
            "InvalidAccessKeyId",
            Code::AccessDenied,
            "credentials are wrong",
        ),
        (400, "ExpiredToken", Code::AccessDenied, "expired"),
        (403, "RequestTimeTooSkewed", Code::Configuration, "clock"),
        (
            404,
            "NoSuchBucket",
            Code::Configuration,
            "create the bucket",
        ),
        (
            400,
            "AuthorizationHeaderMalformed",
            Code::Configuration,
            "AWS_REGION",
        ),
        (301, "PermanentRedirect", Code::Configuration, "AWS_REGION"),
        (507, "XMinioStorageFull", Code::DiskFull, "quota"),
    ] {
        mock.fail_next(2, Fault::Status(status, name));
        let read = store.get("a", None).await.unwrap_err();
        let listed = store.list("packs").await.unwrap_err();
        for error in [read, listed] {
            assert_eq!(error.code, code, "{error}");
            assert!(error.text.contains(remedy), "{error}");
        }
    }
}

#[tokio::test]
async fn a_store_that_never_answered_is_given_up_soon_and_a_known_one_is_not() {
    let mock = Mock::start().await;
    let store = mock.client(&[]);
    mock.inject(|_| Some(Fault::Reset));
    let error = store.get("a", None).await.unwrap_err();
    assert_eq!(error.code, Code::Unreachable);
    assert!(error.text.contains("127.0.0.1"), "{error}");
    mock.inject(|_| None);
    assert_eq!(store.get("a", None).await.unwrap_err().code, Code::NotFound);
    let mut count = 0;
    mock.inject(move |request| {
        count += u32::from(request.method == "PUT");
        (count < 10).then_some(Fault::Reset)
    });
    store.put("a", vec!["text".into()]).await.unwrap();
}

#[tokio::test]
async fn an_interrupted_download_resumes() {
    let mock = Mock::start().await;
    let store = mock.client(&[]);
    let bytes: Bytes = (0..100_000u32).map(|number| (number % 251) as u8).collect();
    store.put("a", vec![bytes.clone()]).await.unwrap();
    for (range, expected) in [(None, bytes.clone()), (Some(7..200_000), bytes.slice(7..))] {
        mock.fail_next(4, Fault::Truncate);
        assert!(store.get("a", range).await.unwrap() == expected);
    }
    let past_end = store.get("a", Some(100_000..100_001)).await;
    assert!(past_end.unwrap().is_empty());
}

#[tokio::test]
async fn stores_without_conditional_put_or_bulk_delete_work() {
    for conditions in [Conditions::Refused, Conditions::Ignored] {
        let mock = Mock::start().await;
        mock.state().conditions = conditions;
        mock.state().lacks_bulk_delete = true;
        life_cycle(&mock).await;
        let manifest = mock.names("backups/").remove(0);
        let fenced = mock.client(&[]).create(&manifest, Bytes::new()).await;
        assert_eq!(fenced.unwrap_err().code, Code::Exists);
        assert!(!mock.state().objects[&manifest].0.is_empty());
    }
}

#[tokio::test]
async fn the_checksum_header_that_a_bucket_requires_is_sent() {
    for header in ["content-md5", "x-amz-checksum-sha256"] {
        let mock = Mock::start().await;
        mock.state().required_header = Some(header);
        let store = mock.client(&[]);
        store.create("a", "text".into()).await.unwrap();
        let before = count(&mock, "PUT");
        let md5 = Arc::new(Mutex::new(None));
        let seen = md5.clone();
        mock.inject(move |request| {
            *seen.lock().unwrap() = request.headers.get("content-md5").cloned();
            None
        });
        store.put("b", vec!["a".into(), "bc".into()]).await.unwrap();
        assert_eq!(count(&mock, "PUT"), before + 1);
        assert_eq!(
            md5.lock().unwrap().as_deref(),
            Some("kAFQmDzST7DWlj99KOF/cg==")
        );
    }
}

#[tokio::test]
async fn a_locked_bucket_takes_backups_and_is_pruned_when_the_lock_has_expired() {
    let mock = Mock::start().await;
    mock.state().is_locked = true;
    mock.state().required_header = Some("content-md5");
    // The retry of an upload whose response was lost meets the lock.
    let mut seen = HashSet::new();
    mock.inject(move |request| {
        let is_pack = request.method == "PUT" && request.name.starts_with("packs/");
        (is_pack && seen.insert(request.name.clone())).then_some(Fault::ResetAfter)
    });
    let repository = init(&mock).await;
    let (first, second) = trees();
    let (old, _) = back_up(&repository, &first).await.unwrap();
    let (new, _) = back_up(&repository, &second).await.unwrap();
    repository.forget(vec![old]).await.unwrap();
    for _ in 0..2 {
        // The announcements cannot be withdrawn. Age them, so that the prune takes their runs for dead.
        for (name, (_, modified)) in &mut mock.state().objects {
            if name.starts_with("running/") {
                *modified -= 2 * 86_400;
            }
        }
        assert_eq!(prune(&repository, None, true).await.unwrap().removed, 0);
        assert_eq!(repository.ids().await.unwrap(), std::slice::from_ref(&new));
    }
    mock.state().is_locked = false;
    let is_announcement = |name: &String| name.starts_with("running/");
    mock.state()
        .objects
        .retain(|name, _| !is_announcement(name));
    assert!(prune(&repository, None, true).await.unwrap().removed > 0);
    assert!(read_back(&repository, &new).await.unwrap() == second);
    assert_clean(&repository, true).await;
}

fn archive_packs(mock: &Mock) {
    let packs = mock.names("packs/");
    mock.state().archived.extend(packs);
}

/// Counts the files of a backup, as `backup show` would.
async fn count_files(repository: &Arc<Repository>, id: &BackupId) -> usize {
    let blobs = Blobs::load(repository).await.unwrap();
    let root = repository.manifest(id).await.unwrap().root;
    let mut count = 0;
    for folder in old_entries(&blobs, Some(&root)).await.unwrap().values() {
        count += old_entries(&blobs, Some(folder)).await.unwrap().len();
    }
    count
}

#[tokio::test]
async fn archived_packs_stop_only_the_commands_that_read_file_data() {
    let mock = Mock::start().await;
    let repository = init(&mock).await;
    let (first, second) = trees();
    let (old, _) = back_up(&repository, &first).await.unwrap();
    let (unshared, _) = back_up(&repository, &tree(2, 4, 20_000)).await.unwrap();
    archive_packs(&mock);
    let (new, added) = back_up(&repository, &second).await.unwrap();
    assert!(added < 20_000, "{added}");
    archive_packs(&mock);
    assert_eq!(count_files(&repository, &old).await, 16);
    repository.forget(vec![old, unshared]).await.unwrap();
    let pruned = prune(&repository, None, true).await.unwrap();
    assert!(
        pruned.removed > 16 * 20_000 && pruned.waiting == 0,
        "{pruned:?}"
    );
    assert_eq!(count_files(&repository, &new).await, 4);
    assert_clean(&repository, false).await;
    let restored = read_back(&repository, &new).await.unwrap_err();
    let verified = verify(&repository, true, &Arc::default())
        .await
        .unwrap_err();
    for error in [restored, verified] {
        assert!(
            is_archived(&error) && error.text.contains("restore-object"),
            "{error}"
        );
    }
    mock.state().archived.clear();
    assert!(read_back(&repository, &new).await.unwrap() == second);
}

#[tokio::test]
async fn archived_packs_that_no_index_lists_are_kept() {
    let mock = Mock::start().await;
    let repository = init(&mock).await;
    let (first, _) = trees();
    let (old, _) = back_up(&repository, &first).await.unwrap();
    mock.state()
        .objects
        .retain(|name, _| !name.starts_with("index/"));
    archive_packs(&mock);
    assert_eq!(prune(&repository, None, true).await.unwrap().removed, 0);
    assert!(is_archived(
        &read_back(&repository, &old).await.unwrap_err()
    ));
    let (new, added) = back_up(&repository, &first).await.unwrap();
    assert!(added > 16 * 20_000);
    let removed = async || prune(&repository, None, true).await.unwrap().removed;
    assert!(removed().await < 20_000, "they may be another program's");
    assert!(read_back(&repository, &new).await.unwrap() == first);
}

#[tokio::test]
async fn a_backup_indexes_the_packs_that_it_takes_over_from_an_interrupted_one() {
    let mock = Mock::start().await;
    let repository = init(&mock).await;
    let (first, _) = trees();
    back_up(&repository, &first).await.unwrap();
    let is_written_last = |name: &str| name.starts_with("index/") || name.starts_with("backups/");
    mock.state()
        .objects
        .retain(|name, _| !is_written_last(name));
    assert_eq!(back_up(&repository, &first).await.unwrap().1, 0);
    archive_packs(&mock);
    assert_clean(&repository, false).await;
}

/// A store that is used as release 0.1.0 uses it: without `trees/`.
struct WithoutCopies(super::Cloud);

impl Store for WithoutCopies {
    fn put<'a>(&'a self, name: &'a str, pieces: Vec<Bytes>) -> Pending<'a, ()> {
        self.0.put(name, pieces)
    }

    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> Pending<'a, ()> {
        self.0.create(name, bytes)
    }

    fn get<'a>(&'a self, name: &'a str, range: Option<Range<u64>>) -> Pending<'a, Bytes> {
        self.0.get(name, range)
    }

    fn list<'a>(&'a self, folder: &'a str) -> Pending<'a, Vec<Object>> {
        self.0.list(folder)
    }

    fn remove<'a>(&'a self, name: &'a str) -> Pending<'a, ()> {
        self.0.remove(name)
    }
}

async fn open_without_copies(mock: &Mock) -> Arc<Repository> {
    let store = Arc::new(WithoutCopies(mock.client(&[])));
    Arc::new(Repository::open(store, || Ok(Vec::new())).await.unwrap())
}

#[tokio::test]
async fn a_backup_or_prune_adds_the_copies_to_an_old_repository() {
    for by_prune in [false, true] {
        let mock = Mock::start().await;
        let repository = init(&mock).await;
        let (first, _) = trees();
        let (old, _) = back_up(&open_without_copies(&mock).await, &first)
            .await
            .unwrap();
        assert!(mock.names("trees/").is_empty());
        if by_prune {
            prune(&repository, None, true).await.unwrap();
        } else {
            assert_eq!(back_up(&repository, &first).await.unwrap().1, 0)
        }
        archive_packs(&mock);
        assert_eq!(count_files(&repository, &old).await, 16);
    }
}

#[tokio::test]
async fn backups_go_on_when_the_directories_of_an_old_repository_are_archived() {
    let mock = Mock::start().await;
    let repository = init(&mock).await;
    let (first, _) = trees();
    let (old, _) = back_up(&open_without_copies(&mock).await, &first)
        .await
        .unwrap();
    archive_packs(&mock);
    let mut changed = first.clone();
    changed.get_mut("0").unwrap().remove("0");
    let (new, added) = back_up(&repository, &changed).await.unwrap();
    assert!(added < 20_000, "{added}");
    archive_packs(&mock);
    assert_eq!(count_files(&repository, &new).await, 15);
    let packs = mock.names("packs/");
    let refused = prune(&repository, None, true).await.unwrap_err();
    assert!(
        is_archived(&refused) && refused.text.contains(old.as_str()),
        "{refused}"
    );
    assert_eq!(mock.names("packs/"), packs);
    repository.forget(vec![old]).await.unwrap();
    prune(&repository, None, true).await.unwrap();
    mock.state().archived.clear();
    assert!(read_back(&repository, &new).await.unwrap() == changed);
}

#[tokio::test]
async fn a_damaged_copy_is_reported_bypassed_and_replaced() {
    let mock = Mock::start().await;
    let repository = init(&mock).await;
    let (first, _) = trees();
    let (id, _) = back_up(&repository, &first).await.unwrap();
    let copy = mock.names("trees/").remove(0);
    let intact = mock.state().objects[&copy].0.clone();
    mock.state().objects.get_mut(&copy).unwrap().0 = vec![0; intact.len()].into();
    assert!(read_back(&repository, &id).await.unwrap() == first);
    let report = verify(&repository, true, &Arc::default()).await.unwrap();
    assert!(
        report.damaged.contains_key(&copy) && report.lost.is_empty(),
        "{report:?}"
    );
    prune(&repository, None, true).await.unwrap();
    assert!(mock.state().objects[&copy].0 == intact);
}

fn count(mock: &Mock, method: &str) -> usize {
    let state = mock.state();
    state
        .log
        .iter()
        .filter(|line| line.starts_with(method))
        .count()
}

#[tokio::test]
async fn a_silent_store_times_out_by_either_variable() {
    for variable in ["AWS_READ_TIMEOUT", "AWS_TIMEOUT"] {
        let mock = Mock::start().await;
        let store = mock.client(&[(variable, "300ms")]);
        // By method, because a request that the client has given up may arrive late.
        let mut seen = std::collections::BTreeSet::new();
        mock.inject(move |request| seen.insert(request.method.clone()).then_some(Fault::Hang));
        let both = async {
            store.put("a", vec![vec![1; 100_000].into()]).await.unwrap();
            store.get("a", None).await.unwrap();
        };
        // Less than the default timeout.
        tokio::time::timeout(Duration::from_secs(50), both)
            .await
            .unwrap();
        assert!(count(&mock, "PUT") >= 2 && count(&mock, "GET") >= 2);
    }
}

#[tokio::test]
async fn an_upload_that_makes_progress_outlasts_the_read_timeout() {
    let mock = Mock::start().await;
    // At least 2.5 s for the pack.
    mock.state().pause = Some(Duration::from_millis(20));
    let store = mock.client(&[("AWS_READ_TIMEOUT", "1s")]);
    let pack = vec![Bytes::from(vec![1; 1 << 20]); 32];
    store.put("packs/a", pack).await.unwrap();
    assert_eq!(count(&mock, "PUT"), 1);
}

#[tokio::test]
async fn requests_go_through_the_configured_proxy() {
    let mock = Mock::start().await;
    let store = mock.client(&[("AWS_PROXY_EXCLUDES", "other.invalid")]);
    store.put("a", vec!["text".into()]).await.unwrap();
    assert_eq!(store.get("a", None).await.unwrap(), "text");
    // Only requests to a proxy have the whole URL as their target.
    let state = mock.state();
    assert!(state.log.iter().all(|line| line.contains(&mock.endpoint)));
}

#[tokio::test]
async fn a_folder_keeps_its_name_and_an_encoded_one_is_still_found() {
    let mock = Mock::start().await;
    let store = |folder: &str| Arc::new(mock.client_of(&format!("s3://bucket/repo/{folder}"), &[]));
    Repository::init(store("é"), None).await.unwrap();
    // The mock's names are those in the URL, which is encoded once more than the key.
    assert_eq!(mock.names("%C3%A9/").len(), 2);
    let released = Repository::init(store("%C3%BC"), None).await.unwrap();
    assert_eq!(mock.names("%25C3%25BC/").len(), 2);
    let found = Repository::open(store("ü"), || unreachable!()).await;
    assert_eq!(found.unwrap().id, released.id);
}
