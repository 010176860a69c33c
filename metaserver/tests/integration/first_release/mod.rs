//! At feature level 1 the state machine must write exactly the bytes that release 0.1.0 writes.
//!
//! Each test applies a fixed log and compares digests of the state and of the replies with a `.golden` file that the
//! real release produced. A line holds the digest of the whole state, the digest of all replies so far (of a refusal
//! only the code counts), and a label or the stored text of a refusal.
//!
//! **Never update a golden file from this tree.** A failure means that a group of mixed releases would diverge, and
//! that the change must wait for a higher feature level. The files were made as follows, which is also the way to
//! extend a log. The code here uses only items that the release has.
//!
//! ```sh
//! mkdir /tmp/release && git archive f795b66 | tar -x -C /tmp/release
//! cp -r metaserver/tests/integration/first_release /tmp/release/metaserver/tests/
//! cd /tmp/release && mv metaserver/tests/first_release/{mod,main}.rs
//! cargo test -p quarry-metaserver --test first_release    # names the files to copy back
//! ```

mod limits;
mod ops;
mod random;
mod refusals;
mod replica;

use replica::Replica;
use std::path::Path;

fn compare(name: &str, golden: &str, lines: &[String]) {
    let expected: Vec<&str> = golden.lines().collect();
    if lines == expected {
        return;
    }
    let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    std::fs::write(&file, lines.join("\n") + "\n").unwrap();
    let same = lines.iter().zip(&expected).take_while(|(a, b)| a == *b);
    let at = same.count();
    panic!(
        "line {} of {name} differs from release 0.1.0\nreleased: {:?}\n     now: {:?}\nall lines are in {}",
        at + 1,
        expected.get(at),
        lines.get(at),
        file.display()
    );
}

#[test]
fn every_refusal_is_stored_as_released() {
    let mut replica = Replica::new();
    refusals::run(&mut replica);
    let golden = include_str!("refusals.golden");
    compare("refusals.golden", golden, &replica.lines);
}

#[test]
fn refusals_at_large_limits_are_stored_as_released() {
    let mut replica = Replica::new();
    limits::large(&mut replica);
    let golden = include_str!("limits.golden");
    compare("limits.golden", golden, &replica.lines);
}

#[test]
fn the_reply_cache_is_full_at_the_same_request_as_released() {
    let mut replica = Replica::new();
    limits::reply_cache(&mut replica);
    let golden = include_str!("reply_cache.golden");
    compare("reply_cache.golden", golden, &replica.lines);
}

#[test]
fn random_logs_of_all_commands_give_the_released_state() {
    let lines: Vec<String> = (1..=4).flat_map(random::run).collect();
    compare("random.golden", include_str!("random.golden"), &lines);
}
