//! The system calls of a generated sequence. Names and handles come from small pools, so that calls interact and any
//! subsequence is also valid.

use proptest::prelude::{Strategy, any};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{FallocateFlags, OFlags, RenameFlags, XattrFlags};

/// The names that calls use, repeated for weight. Some are nested, and one has a trailing slash.
pub const NAMES: [&str; 13] = [
    "a", "b", "c", "c", "d", "d", "a/a", "a/a", "a/b", "b/a", "a/b/a", "c/a", "c/",
];

/// The names that directory calls use.
const DIRS: [&str; 5] = ["a", "b", "a/b", "c/", "d"];

/// Targets of symbolic links: none leads out of the directory.
pub const TARGETS: [&str; 5] = ["a", "a/b", "b/a", "nowhere", "."];

/// The maximum number of open handles.
pub const SLOTS: usize = 4;

/// Names of extended attributes.
pub const KEYS: [&str; 3] = ["user.one", "user.two", "trusted.three"];

/// The calling users: mostly root, and two users with a common group.
pub const CALLERS: [u32; 6] = [0, 0, 0, 0, 4321, 4322];

/// The users' common group, which is neither's primary group.
pub const GROUP: u32 = 77;

/// Offsets at the boundaries of inline data, pages, checksum blocks and frames, and some in between.
const PLACES: [u64; 9] = [0, 1, 256, 4_096, 10_000, 65_536, 100_000, 131_072, 200_000];

/// No extent crosses a multiple of this. Few files reach so far.
pub const FAR: u64 = 64 << 20;

/// All offsets are within this distance of 0 or [`FAR`].
pub const NEAR: u64 = 512 << 10;

/// One of [`SLOTS`].
pub type Slot = usize;

/// One of [`NAMES`].
pub type Name = &'static str;

/// An offset in an open file.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    /// The handle.
    pub slot: Slot,
    /// The offset.
    pub at: u64,
}

/// A call.
#[derive(Clone, Debug)]
#[allow(missing_docs)] // They are those of the manual.
pub enum Call {
    Open(Slot, Name, OFlags, u16),
    OpenUnnamed(Slot, Name),
    Close(Slot),
    Read(Slot, u64),
    ReadAt(Place, u64),
    Write(Slot, u64),
    WriteAt(Place, u64),
    Position(Place),
    /// SEEK_DATA or SEEK_HOLE.
    Find(Place, bool),
    SetLen(Place),
    Truncate(Name, u64),
    Allocate(Place, FallocateFlags, u64),
    Copy(Place, Place, u64),
    /// Maps a range, shared or private, writes to it, and reads it.
    Map(Place, u64, bool),
    Sync(Slot, bool),
    StatOpen(Slot),
    Stat(Name),
    List(Name),
    ReadLink(Name),
    Rename(Name, Name, RenameFlags),
    Link(Name, Name),
    LinkOpen(Slot, Name),
    Symlink(&'static str, Name),
    Unlink(Name),
    MakeDir(Name, u16),
    RemoveDir(Name),
    MakeNode(Name),
    SetMode(Name, u16),
    SetModeOpen(Slot, u16),
    SetOwner(Name, Option<u32>, Option<u32>),
    /// The access and modification times, in seconds since 1970.
    SetTimes(Name, Option<i64>, Option<i64>),
    SetXattr(Name, &'static str, usize, XattrFlags),
    GetXattr(Name, &'static str),
    RemoveXattr(Name, &'static str),
    ListXattrs(Name),
    /// Compares the whole state.
    Look,
    /// Kills the mount with SIGKILL, and mounts again.
    Kill,
}

/// A call, with its user and its mount.
#[derive(Clone, Debug)]
pub struct Step {
    /// The seed of the bytes that it writes.
    pub number: u32,
    /// The mount, where there are two.
    pub via: usize,
    /// The user.
    pub who: u32,
    /// The call.
    pub call: Call,
}

/// The kinds of sequences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Calls on one mount.
    One,
    /// Two mounts of one directory take turns.
    Two,
    /// Two mounts of one directory make their calls at the same moment ([`super::race`]).
    Racing,
    /// The mount is killed now and then.
    Killed,
}

fn one_of<T: Copy>(random: &mut SmallRng, of: &[T]) -> T {
    of[random.random_range(0..of.len())]
}

fn is_one_in(random: &mut SmallRng, many: u32) -> bool {
    random.random_range(0..many) == 0
}

/// Sequences of about `len` calls on average. They shrink by leaving calls out.
pub fn sequences(kind: Kind, len: usize) -> impl Strategy<Value = Vec<Step>> {
    let far = proptest::bool::weighted(1.0 / 6.0);
    let seeds = proptest::collection::vec(any::<u32>().no_shrink(), 0..2 * len);
    (far.no_shrink(), seeds).prop_map(move |(far, seeds)| sequence(kind, far, seeds))
}

/// The common prefix, followed by one call for each seed. With `far`, some offsets are near [`FAR`].
fn sequence(kind: Kind, far: bool, seeds: Vec<u32>) -> Vec<Step> {
    let mut via = 0;
    let step = |number: u32| {
        let random = &mut SmallRng::seed_from_u64(number.into());
        if matches!(kind, Kind::Two | Kind::Racing) && is_one_in(random, 5) {
            via = 1 - via;
        }
        let is_killed = kind == Kind::Killed && is_one_in(random, 60);
        let who = one_of(random, &CALLERS);
        let call = if is_killed { Call::Kill } else { call(random, far) };
        Step {
            number,
            via,
            who,
            call,
        }
    };
    let begin = (0..).zip(beginning()).map(|(number, call)| Step {
        number,
        via: 0,
        who: 0,
        call,
    });
    begin.chain(seeds.into_iter().map(step)).collect()
}

/// Creates some directories and files, so that most calls find their target.
fn beginning() -> Vec<Call> {
    let new = OFlags::CREATE | OFlags::RDWR;
    vec![
        Call::MakeDir("a", 0o777),
        Call::MakeDir("b", 0o775),
        Call::MakeDir("a/b", 0o2777),
        Call::Open(0, "c", new, 0o666),
        Call::Open(1, "a/a", new, 0o644),
        Call::Open(2, "d", new, 0o660),
    ]
}

fn offset(random: &mut SmallRng, far: bool) -> u64 {
    let base = if far && is_one_in(random, 4) { FAR } else { 0 };
    let place = one_of(random, &PLACES);
    let at = match random.random_range(0..4) {
        0 => base + place,
        1 => (base + place).saturating_sub(1),
        // Direct IO needs whole sectors.
        2 => base + place / 4_096 * 4_096,
        _ => base + random.random_range(0..250_000),
    };
    // Also across the boundary.
    if base == FAR && is_one_in(random, 3) { FAR - 5_000 } else { at }
}

fn len(random: &mut SmallRng) -> u64 {
    match random.random_range(0..8) {
        0 => one_of(random, &PLACES),
        1 => 4_096 * random.random_range(1..20),
        2 => random.random_range(1..200_000),
        _ => random.random_range(1..9_000),
    }
}

fn mode(random: &mut SmallRng) -> u16 {
    let modes = [
        0o644, 0o600, 0o666, 0o777, 0o755, 0o444, 0o000, 0o4755, 0o2775, 0o1777, 0o2644,
    ];
    one_of(random, &modes)
}

fn open_flags(random: &mut SmallRng) -> OFlags {
    let access = [
        OFlags::RDWR,
        OFlags::RDWR,
        OFlags::RDWR,
        OFlags::RDONLY,
        OFlags::WRONLY,
    ];
    let mut flags = one_of(random, &access);
    for (flag, one_in) in [
        (OFlags::EXCL, 12),
        (OFlags::TRUNC, 6),
        (OFlags::APPEND, 6),
        (OFlags::NOFOLLOW, 15),
        (OFlags::DIRECTORY, 25),
        (OFlags::SYNC, 25),
    ] {
        flags.set(flag, is_one_in(random, one_in));
    }
    flags.set(OFlags::CREATE, !is_one_in(random, 3));
    // The end of a file is rarely sector-aligned.
    let direct = is_one_in(random, 12) && !flags.contains(OFlags::APPEND);
    flags.set(OFlags::DIRECT, direct);
    flags
}

/// Omits FALLOC_FL_COLLAPSE_RANGE and INSERT_RANGE, which a mount does not support (docs/reference/posix.md).
fn allocate_flags(random: &mut SmallRng) -> FallocateFlags {
    let (keep, punch) = (FallocateFlags::KEEP_SIZE, FallocateFlags::PUNCH_HOLE);
    let zero = FallocateFlags::ZERO_RANGE;
    let all = [
        FallocateFlags::empty(),
        keep,
        keep | punch,
        keep | punch,
        punch,
        zero,
        zero | keep,
    ];
    one_of(random, &all)
}

fn call(random: &mut SmallRng, far: bool) -> Call {
    let (name, other) = (one_of(random, &NAMES), one_of(random, &NAMES));
    let dir = one_of(random, &DIRS);
    let slot = random.random_range(0..SLOTS);
    let place = Place {
        slot,
        at: offset(random, far),
    };
    let from = Place {
        slot: random.random_range(0..SLOTS),
        at: offset(random, far),
    };
    let key = one_of(random, &KEYS);
    match random.random_range(0..100) {
        0..16 => Call::Open(slot, name, open_flags(random), mode(random)),
        16 => Call::OpenUnnamed(slot, dir),
        17..22 => Call::Close(slot),
        22..25 => Call::Read(slot, len(random)),
        25..30 => Call::ReadAt(place, len(random)),
        30..35 => Call::Write(slot, len(random)),
        35..44 => Call::WriteAt(place, len(random)),
        44 => Call::Position(place),
        45..48 => Call::Find(place, is_one_in(random, 2)),
        48..50 => Call::SetLen(place),
        50 => Call::Truncate(name, place.at),
        51..54 => Call::Allocate(place, allocate_flags(random), len(random)),
        54..57 => Call::Copy(from, place, len(random)),
        57..60 => Call::Map(place, len(random), !is_one_in(random, 3)),
        60..62 => Call::Sync(slot, is_one_in(random, 2)),
        62..64 => Call::StatOpen(slot),
        64..66 => Call::Stat(name),
        66..68 => Call::List(dir),
        68 => Call::ReadLink(name),
        69..74 => {
            let (replace, exchange) = (RenameFlags::NOREPLACE, RenameFlags::EXCHANGE);
            let flags = [
                RenameFlags::empty(),
                RenameFlags::empty(),
                replace,
                exchange,
            ];
            Call::Rename(name, other, one_of(random, &flags))
        }
        74..76 => Call::Link(name, other),
        76 => Call::LinkOpen(slot, name),
        77 => Call::Symlink(one_of(random, &TARGETS), name),
        78..81 => Call::Unlink(name),
        81..84 => Call::MakeDir(dir, mode(random) | 0o700),
        84 => Call::RemoveDir(dir),
        85 => Call::MakeNode(name),
        86..88 => Call::SetMode(name, mode(random)),
        88 => Call::SetModeOpen(slot, mode(random)),
        89..91 => {
            // At least one id is set, because POSIX leaves open whether a call without any changes a time.
            let ids = [None, Some(0), Some(4321), Some(4322)];
            let groups = [None, Some(0), Some(4321), Some(GROUP)];
            match (one_of(random, &ids), one_of(random, &groups)) {
                (None, None) => Call::SetOwner(name, None, Some(GROUP)),
                (uid, gid) => Call::SetOwner(name, uid, gid),
            }
        }
        91 => {
            let times = [None, Some(0), Some(-5), Some(1_000_000_000)];
            Call::SetTimes(name, one_of(random, &times), one_of(random, &times))
        }
        92..94 => {
            let flags = [XattrFlags::empty(), XattrFlags::CREATE, XattrFlags::REPLACE];
            let len = random.random_range(0..400);
            Call::SetXattr(name, key, len, one_of(random, &flags))
        }
        94 => Call::GetXattr(name, key),
        95 => Call::RemoveXattr(name, key),
        96 => Call::ListXattrs(name),
        _ => Call::Look,
    }
}
