use super::*;
use crate::identity::{PeerName, SERVER_VALID};
use crate::ids::{ClusterId, ServerId};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// An issuer whose clock is `behind`, and that counts its requests.
struct Remote {
    authority: Authority,
    behind: Duration,
    keeps_key: bool,
    asked: AtomicU32,
}

impl Issuer for Remote {
    async fn renew(&self, current: &Credential) -> Result<Option<String>> {
        self.asked.fetch_add(1, Ordering::Relaxed);
        let now = SystemTime::now() - self.behind;
        self.authority.renew(current, now).map(Some)
    }

    async fn keeps_key(&self) -> bool {
        self.keeps_key
    }
}

struct Fixture {
    renewer: Renewer<Remote>,
    path: PathBuf,
    first: Arc<Identity>,
    _dir: tempfile::TempDir,
}

impl Fixture {
    /// A server whose 90-day certificate was issued `age` days ago.
    fn new(age: u32) -> Fixture {
        Fixture::with_format(age, FileFormat::PEM)
    }

    fn with_format(age: u32, format: FileFormat) -> Fixture {
        let (dir, then) = (tempfile::tempdir().unwrap(), SystemTime::now() - age * DAY);
        let path = dir.path().join("identity.pem");
        let authority = Authority::create(ClusterId([1; 16]), then).unwrap();
        let name = PeerName::dataserver(authority.cluster(), ServerId(1));
        let first = Arc::new(authority.issue(&name, SERVER_VALID, then).unwrap());
        first.save(&path).unwrap();
        let issuer = Remote {
            authority,
            behind: Duration::ZERO,
            keeps_key: false,
            asked: AtomicU32::new(0),
        };
        let endpoint = Endpoint::client(Arc::clone(&first)).unwrap();
        Fixture {
            renewer: Renewer::new(endpoint, [IdentityFile::new(&path, format)], issuer),
            path,
            first,
            _dir: dir,
        }
    }

    async fn check(&mut self) {
        self.renewer.check_files().await;
        self.renewer.renew_if_due().await;
    }

    /// Puts an identity with a new key into the file.
    fn reissue(&self) -> Credential {
        let authority = &self.renewer.issuer.authority;
        let identity = authority.issue(self.first.name(), SERVER_VALID, SystemTime::now());
        identity.unwrap().save(&self.path).unwrap();
        self.stored()
    }

    fn in_use(&self) -> Credential {
        self.renewer.identity().credential().clone()
    }

    fn stored(&self) -> Credential {
        Identity::load(&self.path).unwrap().credential().clone()
    }

    fn asked(&self) -> u32 {
        self.renewer.issuer.asked.load(Ordering::Relaxed)
    }
}

#[tokio::test]
async fn a_certificate_is_renewed_once_from_two_thirds_of_its_life() {
    for (age, renewals) in [(59, 0), (60, 1), (400, 1)] {
        let mut fixture = Fixture::new(age);
        fixture.check().await;
        fixture.check().await;
        assert_eq!(fixture.asked(), renewals, "day {age}");
        assert_eq!(fixture.stored(), fixture.in_use());
        assert_eq!(fixture.in_use().hash, fixture.first.hash());
        let status = fixture.renewer.status();
        assert_eq!(status.validity.stage(Nanos::now()), Stage::Valid);
        assert_eq!(status.obstacle, None);
    }
}

#[tokio::test]
async fn a_renewal_never_shortens_the_validity() {
    let mut fixture = Fixture::new(70);
    fixture.renewer.issuer.behind = 71 * DAY;
    fixture.check().await;
    assert_eq!(&fixture.in_use(), fixture.first.credential());
    assert_eq!(fixture.stored(), fixture.in_use());
    assert!(fixture.renewer.status().obstacle.is_some());
}

#[tokio::test]
async fn the_renewal_of_another_process_is_adopted() {
    let mut fixture = Fixture::new(70);
    let authority = &fixture.renewer.issuer.authority;
    let certificate = authority.renew(fixture.first.credential(), SystemTime::now());
    let renewed = fixture.first.with_certificate(&certificate.unwrap());
    renewed.unwrap().save(&fixture.path).unwrap();
    fixture.check().await;
    assert_eq!((fixture.in_use(), fixture.asked()), (fixture.stored(), 0));
}

#[tokio::test]
async fn a_new_key_is_adopted_unless_the_old_one_is_still_wanted() {
    for (age, keeps_key, adopted) in [(70, false, true), (70, true, false), (91, true, true)] {
        let mut fixture = Fixture::new(age);
        fixture.renewer.issuer.keeps_key = keeps_key;
        let reissued = fixture.reissue();
        fixture.check().await;
        assert_eq!(fixture.in_use() == reissued, adopted, "{age} {keeps_key}");
        assert_eq!(
            fixture.stored(),
            reissued,
            "the new key is never overwritten"
        );
        assert!(!fixture.renewer.is_due());
    }
}

#[tokio::test]
async fn an_identity_of_another_authority_is_ignored() {
    let mut fixture = Fixture::new(10);
    let now = SystemTime::now();
    let other = Authority::create(fixture.first.name().cluster, now).unwrap();
    let identity = other.issue(fixture.first.name(), SERVER_VALID, now);
    identity.unwrap().save(&fixture.path).unwrap();
    fixture.check().await;
    assert_eq!(&fixture.in_use(), fixture.first.credential());
}

#[tokio::test]
async fn a_file_that_cannot_be_written_is_reported_and_updated_later() {
    let read_only = FileFormat {
        replace: |_, _| Err(Error::new(Code::ReadOnly, "read-only file system")),
        ..FileFormat::PEM
    };
    let mut fixture = Fixture::with_format(70, read_only);
    fixture.check().await;
    fixture.check().await;
    assert!(!fixture.renewer.is_due());
    let status = fixture.renewer.status();
    assert_eq!(status.validity, fixture.first.credential().validity());
    assert!(status.obstacle.unwrap().contains("identity.pem"));

    fixture.renewer.files = vec![IdentityFile::new(&fixture.path, FileFormat::PEM)];
    fixture.renewer.unsaved.as_mut().unwrap().tried_at -= SAVE_AGAIN_AFTER;
    fixture.check().await;
    assert_eq!((fixture.stored(), fixture.asked()), (fixture.in_use(), 1));
    assert_eq!(fixture.renewer.status().obstacle, None);
}
