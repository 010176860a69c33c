//! Formats sizes, counts, times and modes for output.

use jiff::tz::TimeZone;
use quarry_common::duration::format_duration;
use quarry_common::size::format_size;
use quarry_common::time::{Nanos, format_minute, format_second};
use quarry_common::wire::meta::FileKind;
use std::time::Duration;

/// Bytes in powers of 1,024, as `ls -h` shows them: `999`, `1.2K`, `64M`.
pub fn human(bytes: u64) -> String {
    format_size(bytes)
}

/// A count with commas: `1,234,567`.
pub fn grouped(count: u64) -> String {
    let digits = count.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// A count and its noun, which is plural unless the count is one.
pub fn counted(count: u64, one: &str, many: &str) -> String {
    format!("{} {}", grouped(count), if count == 1 { one } else { many })
}

/// Seconds in the largest unit that divides them: `15m`, `36h`, `7d`.
pub fn exactly(seconds: u32) -> String {
    format_duration(Duration::from_secs(seconds.into()))
}

/// A time as RFC 3339 in UTC.
pub fn rfc3339(time: Nanos) -> String {
    time.timestamp().to_string()
}

/// A time as `ls -l` shows it, in the local zone.
pub fn local(time: Nanos) -> String {
    format_minute(time, &TimeZone::system())
}

/// A time in the local zone, rounded up to the second. Typed back, it selects the snapshot that was taken at `time`,
/// and does not shorten a lock that ends then.
pub fn local_rounded_up(time: Nanos) -> String {
    let rounded = Nanos(time.0.saturating_add(999_999_999));
    format_second(rounded, &TimeZone::system())
}

/// The letter of a kind in `ls -l`.
pub fn kind_letter(kind: FileKind) -> char {
    match kind {
        FileKind::File => '-',
        FileKind::Directory => 'd',
        FileKind::Symlink => 'l',
        FileKind::Fifo => 'p',
        FileKind::Socket => 's',
        FileKind::CharDevice => 'c',
        FileKind::BlockDevice => 'b',
    }
}

/// The name of a file type.
pub fn kind_word(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Symlink => "symlink",
        FileKind::Fifo => "fifo",
        FileKind::Socket => "socket",
        FileKind::CharDevice => "char_device",
        FileKind::BlockDevice => "block_device",
    }
}

/// Permissions as `ls -l` shows them, with the letter of the kind: `-rwxr-sr-t`.
pub fn mode_text(kind: FileKind, mode: u16) -> String {
    let mut text = String::from(kind_letter(kind));
    let special = [(0o4000, 's'), (0o2000, 's'), (0o1000, 't')];
    for (at, (bit, letter)) in special.into_iter().enumerate() {
        let bits = mode >> (6 - 3 * at);
        text.push(if bits & 4 != 0 { 'r' } else { '-' });
        text.push(if bits & 2 != 0 { 'w' } else { '-' });
        text.push(match (mode & bit != 0, bits & 1 != 0) {
            (true, true) => letter,
            (true, false) => letter.to_ascii_uppercase(),
            (false, true) => 'x',
            (false, false) => '-',
        });
    }
    text
}

/// `1,2,3`, as `--on` takes it.
pub fn joined<T: ToString>(ids: &[T]) -> String {
    let ids: Vec<String> = ids.iter().map(T::to_string).collect();
    ids.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_shown_short() {
        let shown = |bytes| human(bytes);
        assert_eq!(shown(0), "0");
        assert_eq!(shown(1023), "1023");
        assert_eq!(shown(1024), "1.0K");
        assert_eq!(shown(64 << 20), "64M");
        assert_eq!(shown((1 << 20) - 1), "1.0M");
        assert_eq!(grouped(1_234_567), "1,234,567");
        assert_eq!(grouped(12), "12");
    }

    #[test]
    fn modes_are_shown_as_ls_does() {
        assert_eq!(mode_text(FileKind::File, 0o644), "-rw-r--r--");
        assert_eq!(mode_text(FileKind::Directory, 0o1777), "drwxrwxrwt");
        assert_eq!(mode_text(FileKind::File, 0o6711), "-rws--s--x");
        assert_eq!(mode_text(FileKind::File, 0o4600), "-rwS------");
    }

    #[test]
    fn times_are_utc_for_programs() {
        assert_eq!(rfc3339(Nanos(0)), "1970-01-01T00:00:00Z");
        assert_eq!(rfc3339(Nanos(-1)), "1969-12-31T23:59:59.999999999Z");
    }
}
