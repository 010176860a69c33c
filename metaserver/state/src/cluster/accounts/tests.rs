//! Tests of account changes, applied as commands.

use super::*;
use crate::machine::command::Action;
use crate::testing::{World, refusal};
use AccountChange::*;
use quarry_common::identity::{Authority, PeerName, USER_VALID};
use quarry_common::ids::{ClusterId, Gid, InodeId, ServerId, Uid};
use quarry_common::wire::meta::User;
use quarry_common::wire::meta::account::{ADMIN_GROUP, Accounts, GATEWAY_GROUP};
use quarry_common::wire::meta::roles::{ProxyRule, proxy_revocation_id};
use quarry_common::{Code, Result};
use std::time::SystemTime;

/// A cluster at feature level 2 whose only user is the admin `ann`.
struct Cluster {
    world: World,
    requests: u64,
}

fn user(name: &str, uid: u32) -> User {
    User {
        name: name.to_owned(),
        uid: Uid(uid),
        gids: vec![Gid(uid)],
        admin: false,
    }
}

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn join(group: &str, users: &[&str]) -> AccountChange {
    let (group, users) = (group.to_owned(), names(users));
    AddMembers { group, users }
}

fn leave(group: &str, users: &[&str]) -> AccountChange {
    let (group, users) = (group.to_owned(), names(users));
    RemoveMembers { group, users }
}

fn add_group(name: &str, gid: Option<u32>) -> AccountChange {
    let (name, gid) = (name.to_owned(), gid.map(Gid));
    AddGroup { name, gid }
}

fn revoke_user(name: &str, force: bool) -> AccountChange {
    let name = name.to_owned();
    RevokeUser { name, force }
}

impl Cluster {
    fn new() -> Cluster {
        let mut world = World::in_memory();
        world.act(Action::RaiseFeatureLevel(2)).unwrap();
        Cluster { world, requests: 0 }
    }

    fn send(&mut self, request: u64, change: AccountChange) -> Result<()> {
        let by = "ann".to_owned();
        let change = Change::Request {
            request,
            by,
            clock: Nanos(0),
            change,
        };
        self.world.act(Action::Account(change)).map(drop)
    }

    fn change(&mut self, change: AccountChange) -> Result<()> {
        self.requests += 1;
        self.send(self.requests, change)
    }

    fn add(&mut self, user: User, groups: &[&str]) -> Result<()> {
        let groups = names(groups);
        self.change(AddUser { user, groups })
    }

    /// Checks that a change is refused with `code` and changes nothing.
    #[track_caller]
    fn refuses(&mut self, change: AccountChange, code: Code) {
        let before = (self.accounts(), changes(&*self.world.kv));
        assert_eq!(refusal(self.change(change)), code);
        assert_eq!((self.accounts(), changes(&*self.world.kv)), before);
    }

    fn accounts(&self) -> Accounts {
        all(&*self.world.kv).unwrap()
    }

    fn gids(&self, name: &str) -> Vec<u32> {
        let gids = self.accounts().user(name).unwrap().gids.clone();
        gids.into_iter().map(|gid| gid.0).collect()
    }

    fn revoked(&self, name: &str) -> Option<Nanos> {
        self.accounts().revocations.get(Role::User, name)
    }
}

#[test]
fn membership_is_a_gid_of_the_user() {
    let mut cluster = Cluster::new();
    cluster.change(add_group("staff", None)).unwrap();
    cluster.add(user("bob", 1001), &["staff"]).unwrap();
    cluster.change(join("staff", &["ann", "bob"])).unwrap();
    assert_eq!(cluster.gids("ann"), [1000, 10_000]);
    assert_eq!(cluster.gids("bob"), [1001, 10_000]);
    cluster.change(leave("staff", &["ann"])).unwrap();
    assert_eq!(cluster.gids("ann"), [1000]);
    cluster.change(RemoveGroup("staff".into())).unwrap();
    assert_eq!(cluster.gids("bob"), [1001]);
    assert_eq!(cluster.accounts().groups, []);
}

#[test]
fn an_automatic_gid_was_never_used() {
    let mut cluster = Cluster::new();
    cluster.change(add_group("old", None)).unwrap();
    cluster.change(RemoveGroup("old".into())).unwrap();
    cluster.add(user("bob", 10_001), &[]).unwrap();
    cluster.add(user("gone", 10_002), &[]).unwrap();
    cluster.change(RemoveUser("gone".into())).unwrap();
    cluster.change(add_group("new", None)).unwrap();
    assert_eq!(cluster.accounts().groups[0].gid, Gid(10_003));
}

#[test]
fn bad_groups_and_members_change_nothing() {
    let mut cluster = Cluster::new();
    cluster.change(add_group("staff", Some(50))).unwrap();
    for name in ["", "a b", "-x", "123"] {
        cluster.refuses(add_group(name, None), Code::Invalid);
    }
    cluster.refuses(add_group("x", Some(u32::MAX)), Code::Invalid);
    cluster.refuses(add_group("staff", None), Code::Exists);
    cluster.refuses(add_group("other", Some(50)), Code::Exists);
    cluster.refuses(add_group(ADMIN_GROUP, None), Code::Exists);
    cluster.refuses(RemoveGroup(ADMIN_GROUP.into()), Code::Invalid);
    cluster.refuses(RemoveGroup("other".into()), Code::NotFound);
    cluster.refuses(join("staff", &["ann", "nobody"]), Code::NotFound);
    let (user, groups) = (user("bob", 1001), names(&["other"]));
    cluster.refuses(AddUser { user, groups }, Code::NotFound);
}

#[test]
fn a_user_who_leaves_the_primary_group_gets_a_private_one() {
    let mut cluster = Cluster::new();
    cluster.change(add_group("staff", Some(50))).unwrap();
    let mut bob = user("bob", 1001);
    bob.gids = vec![Gid(50), Gid(60)];
    cluster.add(bob, &[]).unwrap();
    cluster.change(leave("staff", &["bob"])).unwrap();
    assert_eq!(cluster.gids("bob"), [1001, 60]);
    cluster.change(add_group("bob", Some(1001))).unwrap();
    cluster.refuses(leave("bob", &["bob"]), Code::Busy);
}

#[test]
fn there_is_always_an_admin() {
    let mut cluster = Cluster::new();
    cluster.refuses(leave(ADMIN_GROUP, &["ann"]), Code::Busy);
    cluster.refuses(RemoveUser("ann".into()), Code::Busy);
    cluster.refuses(revoke_user("ann", false), Code::Busy);
    cluster.add(user("bob", 1001), &[ADMIN_GROUP]).unwrap();
    cluster.refuses(leave(ADMIN_GROUP, &["ann", "bob"]), Code::Busy);
    cluster.change(leave(ADMIN_GROUP, &["ann"])).unwrap();
    // A request that was checked while ann was still an admin.
    cluster.refuses(RemoveUser("bob".into()), Code::Busy);
    cluster.change(revoke_user("ann", true)).unwrap();
    assert!(cluster.revoked("ann").is_some());
}

#[test]
fn a_gateway_is_neither_an_admin_nor_root() {
    let mut cluster = Cluster::new();
    cluster.add(user("nfs", 1001), &[GATEWAY_GROUP]).unwrap();
    cluster.add(user("root", 0), &[]).unwrap();
    assert_eq!(cluster.accounts().gateways, ["nfs"]);
    cluster.refuses(join(ADMIN_GROUP, &["nfs"]), Code::Invalid);
    cluster.refuses(join(GATEWAY_GROUP, &["ann"]), Code::Invalid);
    cluster.refuses(join(GATEWAY_GROUP, &["root"]), Code::Invalid);
    cluster.change(RemoveUser("nfs".into())).unwrap();
    cluster.add(user("nfs", 1001), &[]).unwrap();
    assert!(cluster.accounts().gateways.is_empty());
}

#[test]
fn a_removed_user_keeps_the_files_the_uid_and_the_revocation() {
    let mut cluster = Cluster::new();
    cluster.add(user("bob", 1001), &[]).unwrap();
    cluster.change(RemoveUser("bob".into())).unwrap();
    let revoked = cluster.revoked("bob");
    assert!(revoked.is_some() && cluster.accounts().user("bob").is_none());
    let world = &mut cluster.world;
    let home = world.lookup(InodeId::ROOT, "home").unwrap().inode;
    assert_eq!(world.lookup(home, "bob").unwrap().uid, Uid(1001));
    let by_old_client = world.act(Action::AddUser(user("eve", 1001)));
    assert_eq!(refusal(by_old_client), Code::Exists);
    world.act(Action::AddUser(user("bob", 1001))).unwrap();
    assert_eq!(cluster.revoked("bob"), revoked);
    assert_eq!(cluster.accounts().removed_users, []);
}

#[test]
fn a_retry_does_not_undo_later_changes() {
    let mut cluster = Cluster::new();
    cluster.add(user("bob", 1001), &[]).unwrap();
    cluster.send(77, RemoveUser("bob".into())).unwrap();
    cluster.send(77, RemoveUser("bob".into())).unwrap();
    cluster.add(user("bob", 1001), &[]).unwrap();
    let before = cluster.accounts();
    cluster.send(77, RemoveUser("bob".into())).unwrap();
    assert_eq!(cluster.accounts(), before);
}

#[test]
fn each_revocation_covers_what_was_issued_after_the_one_before() {
    let mut cluster = Cluster::new();
    cluster.add(user("bob", 1001), &[]).unwrap();
    cluster.change(revoke_user("bob", false)).unwrap();
    let first = cluster.revoked("bob").unwrap();
    cluster.world.time_us = 0;
    cluster.change(revoke_user("bob", false)).unwrap();
    assert!(cluster.revoked("bob").unwrap() > first);
}

#[test]
fn a_revocation_covers_a_certificate_that_a_fast_clock_dated() {
    let mut cluster = Cluster::new();
    cluster.add(user("bob", 1001), &[]).unwrap();
    let next_year = SystemTime::now() + USER_VALID;
    let authority = Authority::create(ClusterId([7; 16]), next_year).unwrap();
    let name = PeerName::user(authority.cluster(), "bob").unwrap();
    let identity = authority.issue(&name, USER_VALID, next_year).unwrap();
    let record = certificates::change_for(&*cluster.world.kv, identity.credential());
    let record = Action::Certificate(record.unwrap().unwrap());
    cluster.world.act(record).unwrap();
    cluster.change(revoke_user("bob", false)).unwrap();
    let checked = cluster.accounts().revocations.check(identity.credential());
    assert_eq!(refusal(checked), Code::WrongRole);
}

#[test]
fn a_revoked_server_is_told_apart_by_its_role() {
    let mut cluster = Cluster::new();
    let (id, force) = (ServerId(3), false);
    cluster.change(RevokeDataserver { id, force }).unwrap();
    let list = revocations(&*cluster.world.kv).unwrap();
    let is_revoked = Role::ALL.map(|role| list.get(role, "3").is_some());
    assert_eq!(is_revoked, Role::ALL.map(|role| role == Role::Dataserver));
}

#[test]
fn nothing_new_is_stored_at_the_first_level() {
    let mut world = World::in_memory();
    world.act(Action::AddUser(user("bob", 1001))).unwrap();
    let mut keys = world.dump().into_iter().map(|(_, key, _)| key);
    assert!(!keys.any(|key| key.starts_with(b"accounts/")));
}

fn add_key(user: &str, digit: char) -> AccountChange {
    let (user, id) = (user.to_owned(), digit.to_string().repeat(20));
    AddAccessKey { user, id }
}

fn remove_key(user: &str, digit: char) -> AccountChange {
    let (user, id) = (user.to_owned(), digit.to_string().repeat(20));
    RemoveAccessKey { user, id }
}

fn key_owners(cluster: &Cluster) -> Vec<String> {
    let records = access_keys(&*cluster.world.kv).unwrap();
    records.into_iter().map(|record| record.key.user).collect()
}

#[test]
fn an_access_key_belongs_to_one_existing_user() {
    let mut cluster = Cluster::new();
    cluster.add(user("bob", 1001), &[]).unwrap();
    cluster.change(add_key("bob", 'A')).unwrap();
    cluster.refuses(add_key("ann", 'A'), Code::Exists);
    cluster.refuses(add_key("nobody", 'B'), Code::NotFound);
    cluster.refuses(add_key("bob", '/'), Code::Invalid);
    cluster.refuses(remove_key("ann", 'A'), Code::NotFound);
    cluster.refuses(remove_key("bob", 'B'), Code::NotFound);
    assert_eq!(key_owners(&cluster), ["bob"]);
    cluster.change(remove_key("bob", 'A')).unwrap();
    assert!(key_owners(&cluster).is_empty());
}

#[test]
fn a_retry_does_not_bring_back_a_removed_access_key() {
    let mut cluster = Cluster::new();
    cluster.send(100, add_key("ann", 'A')).unwrap();
    cluster.change(remove_key("ann", 'A')).unwrap();
    cluster.send(100, add_key("ann", 'A')).unwrap();
    assert!(key_owners(&cluster).is_empty());
}

#[test]
fn revoking_or_removing_a_user_removes_the_access_keys() {
    for change in [revoke_user("bob", false), RemoveUser("bob".into())] {
        let mut cluster = Cluster::new();
        cluster.add(user("bob", 1001), &[]).unwrap();
        for (user, digit) in [("bob", 'A'), ("ann", 'B'), ("bob", 'C')] {
            cluster.change(add_key(user, digit)).unwrap();
        }
        cluster.change(change).unwrap();
        assert_eq!(key_owners(&cluster), ["ann"]);
    }
}

#[test]
fn removing_a_proxy_or_one_of_its_networks_revokes_its_tokens_from_level_4_on() {
    for (level, old, new, revokes) in [
        (3, "", None, false),
        (4, "", None, true),
        (4, "", Some(""), false),
        (4, "", Some("10.0.0.0/8"), true),
        (4, "10.0.0.0/8", Some("10.0.0.0/9"), true),
        (4, "10.0.0.1 ::1", Some("0.0.0.0/0"), true),
        (4, "10.0.0.1 ::1", Some("::1/128 10.0.0.0/8"), false),
        (4, "10.0.0.1", Some(""), false),
    ] {
        let mut cluster = Cluster::new();
        for level in 3..=level {
            cluster.world.act(Action::RaiseFeatureLevel(level)).unwrap();
        }
        for networks in [Some(old), new] {
            let rule = networks.map(|list| ProxyRule {
                networks: list.split_whitespace().map(str::to_owned).collect(),
                ..ProxyRule::default()
            });
            let user = "ann".to_owned();
            cluster.change(SetProxy { user, rule }).unwrap();
        }
        let revocations = cluster.accounts().revocations;
        let until = revocations.get(Role::User, &proxy_revocation_id("ann"));
        assert_eq!(until.is_some(), revokes, "{old} to {new:?}");
        assert_eq!(revocations.get(Role::User, "ann"), None);
    }
}
