//! A gateway acts for ordinary users, and has no other privilege.

use super::Site;
use anyhow::{Result, ensure};
use bytes::Bytes;
use quarry_client::OpenOptions;
use quarry_common::Code;
use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::Caller;

fn caller(uid: u32, gid: u32) -> Caller {
    Caller {
        uid: Uid(uid),
        gids: vec![Gid(gid)],
        superuser: false,
        opened: Vec::new(),
    }
}

fn code<T>(result: quarry_common::Result<T>) -> Option<Code> {
    result.err().map(|error| error.code)
}

#[test]
fn a_gateway_acts_for_users_without_being_an_admin() -> Result<()> {
    let site = Site::start(1, 1)?;
    site.add("anna", "--uid 2001")?;
    site.add("boss", "--uid 2002 --admin")?;
    site.add("door", "--uid 2003 --gateway")?;
    ensure!(site.json("door", "whoami")?["gateway"] == true);
    for line in [
        "user add eve",
        "user renew boss",
        "group add-member quarry-admin door",
    ] {
        site.refuses("door", line, "quarry-admin")?;
    }
    let (admin, door, plain) = (
        site.connect("admin")?,
        site.connect("door")?,
        site.connect("anna")?,
    );
    site.runtime.block_on(async {
        let (anna, path) = (door.act_as(caller(2001, 2001)), b"/home/anna/file");
        let made = anna.create(path, 0o600, true).await?;
        ensure!((made.uid, made.gid) == (Uid(2001), Gid(2001)));
        // Too long to be stored inline, so the session and the capabilities are used.
        let data = Bytes::from(vec![7; 200_000]);
        let mut file = anna.open(path, OpenOptions::writing()).await?;
        file.write_at(0, data.clone()).await?;
        file.close().await?;
        let mut file = anna.open(path, OpenOptions::reading()).await?;
        ensure!(file.read_at(0, data.len()).await? == data);
        file.close().await?;

        for other in [door.clone(), door.act_as(caller(5000, 5000))] {
            let read = other.read_to(path, &mut Vec::new(), None, None).await;
            ensure!(code(read) == Some(Code::AccessDenied));
        }
        let stranger = door.act_as(caller(5000, 5000));
        ensure!(code(stranger.open_shared(made.inode).await) == Some(Code::AccessDenied));
        let superuser = Caller {
            superuser: true,
            ..caller(2001, 2001)
        };
        let protected = [(0, 2001), (2002, 2001), (2001, 0), (2001, 2002)];
        let protected = protected.map(|(uid, gid)| caller(uid, gid));
        for forbidden in protected.into_iter().chain([superuser]) {
            let refused = door.act_as(forbidden.clone()).stat(b"/").await;
            ensure!(code(refused) == Some(Code::NotPermitted), "{forbidden:?}");
        }
        ensure!(code(anna.add_group("g", None).await) == Some(Code::NotPermitted));
        let refused = plain.act_as(caller(5000, 5000)).stat(b"/").await;
        ensure!(code(refused) == Some(Code::NotPermitted));

        // Both changes apply to the open connection.
        admin.add_members("quarry-admin", &["anna".into()]).await?;
        ensure!(code(anna.stat(b"/").await) == Some(Code::NotPermitted));
        stranger.stat(b"/").await?;
        admin
            .remove_members("quarry-gateway", &["door".into()])
            .await?;
        ensure!(code(stranger.stat(b"/").await) == Some(Code::NotPermitted));
        Ok(())
    })
}
