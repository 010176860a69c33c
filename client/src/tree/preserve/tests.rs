//! Checks every prefix of every plan against the permission rules that the metaserver enforces.

use super::*;
use quarry_common::acl::{ACCESS, Acl, DEFAULT, Entry, Whose};
use quarry_common::ids::{Gid, Uid};
use quarry_common::permissions::{CAPABILITIES, Ownership};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::object::ACL_XATTR;
use quarry_common::wire::meta::{Caller, FileKind};
use std::sync::LazyLock;

/// A user whom ACLs name and one whom they do not, each in every subset of three groups. Neither is an owner.
static CALLERS: LazyLock<Vec<Caller>> = LazyLock::new(|| {
    let caller = |number: u32| Caller {
        uid: Uid(7 + number / 8),
        gids: (1..=3)
            .filter(|gid| number & (1 << (gid - 1)) != 0)
            .map(Gid)
            .collect(),
        superuser: false,
        opened: Vec::new(),
    };
    (0..16).map(caller).collect()
});

/// The bits of [`access`] that stand for reading.
const READS: u64 = 0o4444_4444_4444_4444;

/// The `rwx` bits of each caller.
fn access(of: &Metadata) -> u64 {
    let Metadata {
        kind,
        mode,
        uid,
        gid,
        ..
    } = *of;
    let (ownership, acl) = (
        Ownership {
            kind,
            mode,
            uid,
            gid,
        },
        of.acl(),
    );
    let bits = CALLERS
        .iter()
        .flat_map(|caller| [4, 2, 1].map(|want| ownership.permits(caller, acl.as_ref(), want)));
    bits.fold(0, |all, bit| (all << 1) | u64::from(bit))
}

fn file(mode: u16, owner: u32) -> Metadata {
    Metadata {
        kind: FileKind::File,
        mode,
        uid: Uid(owner),
        gid: Gid(owner),
        mtime: Some(Nanos(owner.into())),
        xattrs: Vec::new(),
    }
}

/// Modes combined with ACLs that grant and deny access.
fn variants(owner: u32) -> Vec<Metadata> {
    let (user, group) = (Whose::User(Uid(7)), Whose::NamedGroup(Gid(3)));
    let mut all = Vec::new();
    for mode in [0o400, 0o640, 0o604, 0o624, 0o644, 0o664, 0o6750, 0o1777] {
        all.push(file(mode, owner));
        for (named, may, group_may) in [(user, 7, 0), (user, 0, 7), (group, 6, 4), (group, 0, 7)] {
            let entries = [
                (Whose::Owner, 0),
                (named, may),
                (Whose::Group, group_may),
                (Whose::Mask, 0),
                (Whose::Other, 0),
            ];
            let acl = Acl::from_entries(entries.map(|(whose, may)| Entry { whose, may }).to_vec());
            let xattrs = vec![(ACCESS.to_vec(), acl.unwrap().with_mode(mode).to_bytes())];
            all.push(Metadata {
                xattrs,
                ..file(mode, owner)
            });
        }
    }
    all
}

/// Follows plans as a copier does, and checks every state on the way.
fn follow(
    wanted: &Metadata,
    present: &Metadata,
    options: Options,
    stage: Stage,
    refuses: fn(&Step) -> bool,
) -> Plan {
    let checked = if options.group { u64::MAX } else { READS };
    let allowed = match stage {
        Stage::Updating => access(present),
        _ => access(present) | access(wanted),
    };
    let (mut now, mut refused) = (present.clone(), Refused::default());
    'plans: loop {
        let planned = plan(wanted, &now, options, stage, &refused);
        for step in &planned.steps {
            if refuses(step) {
                refused.add(step);
                continue 'plans;
            }
            now.apply(step);
            assert_eq!(
                access(&now) & !allowed & checked,
                0,
                "{wanted:?} {present:?} {step:?}"
            );
            for bit in [0o4000, 0o2000] {
                let runs_as = |of: &Metadata| {
                    (of.mode & bit != 0).then_some(if bit == 0o4000 { of.uid.0 } else { of.gid.0 })
                };
                assert!([None, runs_as(present), runs_as(wanted)].contains(&runs_as(&now)));
            }
        }
        assert_eq!(
            access(&now) & !access(wanted) & checked,
            0,
            "{wanted:?} {present:?} {planned:?}"
        );
        assert_eq!(plan(wanted, &now, options, stage, &refused).steps, []);
        return planned;
    }
}

#[test]
fn no_step_gives_access_away_whatever_is_refused() {
    let refusals: [fn(&Step) -> bool; 5] = [
        |_| false,
        |step| matches!(step, Step::Owner(Some(_), _)),
        |step| matches!(step, Step::Owner(..)),
        |step| matches!(step, Step::Xattr(..)),
        |step| matches!(step, Step::Owner(..) | Step::Xattr(..)),
    ];
    let presents = [variants(1), variants(2)].concat();
    for wanted in &variants(1) {
        for present in &presents {
            for options in [false, true].map(Options::new) {
                for refuses in refusals {
                    follow(wanted, present, options, Stage::Updating, refuses);
                    let done = follow(wanted, present, options, Stage::Complete, refuses);
                    assert!(done.result.mode == wanted.mode || !done.warnings.is_empty());
                }
            }
            let exact = follow(wanted, present, Options::new(true), Stage::Complete, |_| {
                false
            });
            let parts = |of: &Metadata| (of.mode, of.uid, of.gid, of.mtime, of.acl());
            assert_eq!(parts(&exact.result), parts(wanted));
            assert_eq!(exact.warnings, []);
        }
    }
}

#[test]
fn a_new_copy_is_safe_with_any_group_and_any_inherited_acl() {
    for wanted in &variants(1) {
        for mut new in [variants(1), variants(2)].concat() {
            let known = (!new.has_acl()).then_some(new.gid);
            let (mode, xattrs) = initial(wanted, known, Options::new(true));
            new.mode = mode;
            follow(wanted, &new, Options::new(true), Stage::Created, |_| false);
            for (name, value) in xattrs {
                new.apply(&Step::Xattr(name, Some(value)));
            }
            assert_eq!((access(&new) & !access(wanted), new.mode & 0o6000), (0, 0));
        }
    }
}

#[test]
fn common_files_are_created_with_their_final_mode() {
    for (mode, group, owners) in [
        (0o644, None, true),
        (0o600, None, true),
        (0o664, None, false),
        (0o660, Some(Gid(1)), true),
    ] {
        assert_eq!(initial(&file(mode, 1), group, Options::new(owners)).0, mode);
    }
}

fn with(mut metadata: Metadata, names: &[&[u8]]) -> Metadata {
    metadata
        .xattrs
        .extend(names.iter().map(|name| (name.to_vec(), b"value".to_vec())));
    metadata
}

#[test]
fn only_a_mirror_changes_the_settings_of_s3() {
    let lifecycle = b"user.s3.owner.lifecycle";
    let (wanted, present) = (
        with(file(0o755, 1), &[lifecycle]),
        with(file(0o755, 1), &[ACL_XATTR]),
    );
    let mut options = Options {
        prune: true,
        ..Options::new(true)
    };
    assert_eq!(initial(&wanted, Some(Gid(1)), options).1, []);
    let copied = follow(&wanted, &present, options, Stage::Complete, |_| false);
    assert_eq!(copied.steps, []);
    assert!(copied.warnings[0].text.contains("lifecycle rules"));
    options.s3 = true;
    let mirrored = |stage| follow(&wanted, &present, options, stage, |_| false).result;
    assert_eq!(mirrored(Stage::Updating).xattrs, []);
    assert_eq!(mirrored(Stage::Complete), wanted);
}

#[test]
fn attributes_are_set_while_that_is_possible_and_lasts() {
    let wanted = with(file(0o400, 1), &[CAPABILITIES, b"user.a"]);
    let present = with(file(0o444, 2), &[CAPABILITIES, DEFAULT]);
    let set = |name: &[u8]| Step::Xattr(name.to_vec(), Some(b"value".to_vec()));
    let expected = [
        Step::Mode(0o400),
        Step::Mode(0o600),
        set(b"user.a"),
        Step::Owner(Some(Uid(1)), Some(Gid(1))),
        Step::Xattr(DEFAULT.to_vec(), None),
        Step::Mode(0o400),
        set(CAPABILITIES),
        Step::Time(Nanos(1)),
    ];
    assert_eq!(
        follow(
            &wanted,
            &present,
            Options::new(true),
            Stage::Complete,
            |_| false
        )
        .steps,
        expected
    );
}
