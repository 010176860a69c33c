//! Parses and prints sizes, such as `64K` and `1.5G`.

use crate::typed::{
    Decimal, ParseError, Problem, Typed, Wording, ambiguous_comma, clean, is_digits, split_while,
};

const WORDING: Wording = Wording {
    name: "size",
    syntax: "expected a number with an optional unit, such as 4096, 64K or 1.5G; the units are K, M, G, T, P and E",
    overflow: "must be less than 2^64 bytes",
};

/// The letter, decimal prefix and binary prefix of each power, from the first on.
const PREFIXES: [(&str, &str, &str); 6] = [
    ("K", "kilo", "kibi"),
    ("M", "mega", "mebi"),
    ("G", "giga", "gibi"),
    ("T", "tera", "tebi"),
    ("P", "peta", "pebi"),
    ("E", "exa", "exbi"),
];

/// The meaning of `KB`, `MB` and so on. `K`, `Ki` and `KiB` are always 1,024 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kilobyte {
    /// 1,024 bytes, as Quarry's own options have always read it.
    Binary,
    /// 1,000 bytes, for commands that follow truncate(1) and the other GNU tools.
    Decimal,
}

/// Parses `4096`, `64K`, `1.5G` or `2 TiB` (powers of 1,024; `KiB` and `KB` mean the same) into bytes.
///
/// # Errors
/// A message for the user.
pub fn parse_size(text: &str) -> Result<u64, String> {
    Ok(parse(text, Kilobyte::Binary)?.value)
}

/// Parses a size into bytes, rounded up to a whole byte. `KB` and its multiples get a note.
///
/// # Errors
/// The text is not a size, is ambiguous (`1,5G`), or is 2^64 bytes or more.
pub fn parse(text: &str, kilobyte: Kilobyte) -> Result<Typed<u64>, ParseError> {
    parse_clean(&clean(text), kilobyte).map_err(|problem| WORDING.error(text, problem))
}

fn parse_clean(text: &str, kilobyte: Kilobyte) -> Result<Typed<u64>, Problem> {
    let unsigned = text.strip_prefix('+').unwrap_or(text);
    let (number, unit) = split_while(unsigned, |letter| !letter.is_alphabetic());
    let (power, is_ambiguous) = power_of(unit).ok_or(Problem::Syntax)?;
    let number = Decimal::parse(&ungrouped(number.trim_end(), power)?)?;
    if power == 0 && number.fraction_of(1) > 0 {
        let why = "a number of bytes cannot have a fraction: add a unit, as in 1.5G";
        return Err(Problem::Other(why.into()));
    }
    let base: u64 = match kilobyte {
        Kilobyte::Decimal if is_ambiguous => 1_000,
        _ => 1_024,
    };
    let value = u64::try_from(number.times(base.pow(power))).map_err(|_| Problem::Overflow)?;
    let note = is_ambiguous.then(|| {
        let (letter, ..) = PREFIXES[power as usize - 1];
        format!("'{text}' is read as {value} bytes, in powers of {base}; {letter} and {letter}iB always mean powers of 1024")
    });
    Ok(Typed { value, note })
}

/// The power that a unit stands for, and whether its base could be 1,000.
fn power_of(unit: &str) -> Option<(u32, bool)> {
    let unit = unit.to_ascii_lowercase();
    let of_bytes = ["bytes", "byte", "b"]
        .iter()
        .find_map(|suffix| unit.strip_suffix(suffix));
    let prefix = of_bytes.unwrap_or(&unit).trim_end();
    if prefix.is_empty() {
        return Some((0, false));
    }
    let is = |letter: &str, text: &str| letter.eq_ignore_ascii_case(text);
    (1..)
        .zip(PREFIXES)
        .find_map(|(power, (letter, decimal, binary))| {
            if is(letter, prefix) || prefix == decimal {
                return Some((power, of_bytes.is_some()));
            }
            let is_binary = prefix
                .strip_suffix('i')
                .is_some_and(|rest| is(letter, rest));
            (is_binary || prefix == binary).then_some((power, false))
        })
}

/// Removes thousands separators. A single comma before a unit could also mark a fraction.
fn ungrouped(number: &str, power: u32) -> Result<String, Problem> {
    let (whole, fraction) = split_while(number, |letter| letter != '.');
    let groups: Vec<&str> = whole.split([',', ' ', '_', '\'']).collect();
    let is_grouped = groups.iter().all(|group| is_digits(group))
        && groups[0].len() <= 3
        && groups[1..].iter().all(|group| group.len() == 3);
    let could_be_fraction = groups.len() == 2 && whole.contains(',') && fraction.is_empty();
    if could_be_fraction && (power > 0 || !is_grouped) {
        return Err(ambiguous_comma());
    }
    Ok(if is_grouped { groups.concat() + fraction } else { number.to_owned() })
}

/// Prints bytes in powers of 1,024, rounded as `ls -h` shows them: `999`, `1.2K`, `64M`.
pub fn format_size(bytes: u64) -> String {
    // 16E could not be typed back.
    let mut value = bytes.min(15 << 60) as f64;
    let mut unit = None;
    for (letter, ..) in PREFIXES {
        // 1023.5K would be shown as 1024K.
        if value >= 1023.5 {
            (value, unit) = (value / 1024.0, Some(letter));
        }
    }
    match unit {
        None => bytes.to_string(),
        Some(unit) if value < 9.95 => format!("{value:.1}{unit}"),
        Some(unit) => format!("{value:.0}{unit}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn sizes_are_read_as_people_type_them() {
        for (text, bytes) in [
            ("4096", 4096),
            ("+7", 7),
            ("4k", 4096),
            ("1GiB", 1 << 30),
            ("1Gi", 1 << 30),
            ("1.5G", 3 << 29),
            (".5 MiB", 1 << 19),
            ("1.2K", 1229),
            ("2 gibibytes", 2 << 30),
            ("12 bytes", 12),
            ("1,024", 1024),
            ("1,048,576 B", 1 << 20),
            ("1,024.5K", 1_049_088),
            ("1\u{202f}024\u{a0}K", 1 << 20),
            ("\u{feff} \"64M\"\r\n", 64 << 20),
            ("18446744073709551615", u64::MAX),
        ] {
            for kilobyte in [Kilobyte::Binary, Kilobyte::Decimal] {
                let parsed = parse(text, kilobyte).unwrap();
                assert_eq!((parsed.value, parsed.note), (bytes, None), "{text}");
            }
        }
    }

    #[test]
    fn the_reading_of_gb_is_noted() {
        for text in ["1GB", "1 gb", "1 gigabyte"] {
            assert_eq!(parse_size(text), Ok(1 << 30));
            for (kilobyte, bytes) in [
                (Kilobyte::Binary, 1 << 30),
                (Kilobyte::Decimal, 1_000_000_000),
            ] {
                let parsed = parse(text, kilobyte).unwrap();
                assert_eq!(parsed.value, bytes);
                assert!(parsed.note.unwrap().contains(&format!("{bytes} bytes")));
            }
        }
    }

    #[test]
    fn errors_name_the_cause() {
        for (texts, cause) in [
            (
                &["", "K", "-1", "1X", "1e3", "1Mbit", "1 2", "1.2.3K", "1G1M"][..],
                "expected a number",
            ),
            (&["1,5G", "1,024K", "1,5"], "comma"),
            (&["1.5", "1.024"], "fraction"),
            (&["16E", "99999999999T", "18446744073709551616"], "2^64"),
        ] {
            for text in texts {
                let error = parse_size(text).unwrap_err();
                assert!(error.contains(text) && error.contains(cause), "{error}");
            }
        }
    }

    proptest! {
        #[test]
        fn a_printed_size_can_be_typed_back(bytes: u64, shift in 0..64u32) {
            let bytes = bytes >> shift;
            let printed = format_size(bytes);
            let typed = parse(&printed, Kilobyte::Decimal).unwrap();
            prop_assert_eq!(typed.note, None);
            prop_assert!(typed.value.abs_diff(bytes) <= bytes / 15);
            prop_assert_eq!(format_size(typed.value), printed);
        }

        #[test]
        fn no_text_panics(text in "[0-9.,' _+KiBEé\u{a0}-]{0,24}") {
            parse_size(&text).ok();
        }
    }
}
