//! Parses sizes with units, such as `64K`.

/// Parses `4096`, `64K`, `1M`, `2G`, `1T` (powers of 1,024; `KiB` and `KB` mean the same) into bytes.
///
/// # Errors
/// What is wrong, for whoever typed it.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let digits = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let wrong = || {
        format!(
            "invalid size '{text}': expected a whole number with an optional unit, such as 4096, 64K, 1M or 2G"
        )
    };
    let unit = text[digits.len()..].to_ascii_uppercase();
    let shift = match unit.as_str() {
        "" | "B" => 0,
        "K" | "KB" | "KIB" => 10,
        "M" | "MB" | "MIB" => 20,
        "G" | "GB" | "GIB" => 30,
        "T" | "TB" | "TIB" => 40,
        "P" | "PB" | "PIB" => 50,
        _ => return Err(format!("{}; the units are K, M, G, T and P", wrong())),
    };
    let number: u64 = digits.parse().map_err(|_| wrong())?;
    number
        .checked_mul(1 << shift)
        .ok_or_else(|| format!("invalid size '{text}': must be less than 2^64 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_in_powers_of_1024() {
        assert_eq!(parse_size("4096"), Ok(4096));
        assert_eq!(parse_size("4K"), Ok(4096));
        assert_eq!(parse_size("1GiB"), Ok(1 << 30));
        for bad in ["", "K", "1.5M", "-1", "1X", "99999999999T"] {
            let error = parse_size(bad).unwrap_err();
            assert!(error.contains(bad), "{error}");
        }
    }
}
