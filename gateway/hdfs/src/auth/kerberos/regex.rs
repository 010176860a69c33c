//! POSIX extended regular expressions from the C library, which MIT Kerberos also uses.

use std::ffi::CString;
use std::ops::Range;

/// A compiled expression.
pub(super) struct Regex(Box<libc::regex_t>);

/// Returns the first construct that has a meaning in Java, and another one or none in POSIX.
fn java_construct(pattern: &str) -> Option<String> {
    let mut chars = pattern.chars();
    let mut in_brackets = false;
    while let Some(first) = chars.next() {
        let rest = chars.as_str();
        let second = rest.chars().next()?;
        let is_java = match (first, in_brackets) {
            ('\\', false) => {
                chars.next();
                second.is_ascii_alphabetic() && !"wWsSbB".contains(second)
            }
            ('\\', true) => {
                second.is_ascii_alphabetic() || second == '-' && !rest.starts_with("-]")
            }
            ('(' | '*' | '+' | '?' | '}', false) => "?+".contains(second),
            ('&', true) => second == '&',
            ('[', true) => !":.=".contains(second),
            ('[', false) | (']', true) => {
                in_brackets = !in_brackets;
                false
            }
            _ => false,
        };
        if is_java {
            return Some(format!("{first}{second}"));
        }
    }
    None
}

impl Regex {
    /// Refuses Java's extensions, most of which the library would accept and then never match.
    pub fn new(pattern: &str) -> Result<Regex, String> {
        if let Some(construct) = java_construct(pattern) {
            return Err(format!(
                "'{construct}' is Java's syntax: write a POSIX extended regular expression"
            ));
        }
        let text = CString::new(pattern).map_err(|error| error.to_string())?;
        let mut compiled = Box::<libc::regex_t>::new_zeroed();
        // SAFETY: Both pointers are valid, and a successful call initializes the expression.
        unsafe {
            match libc::regcomp(compiled.as_mut_ptr(), text.as_ptr(), libc::REG_EXTENDED) {
                0 => Ok(Regex(compiled.assume_init())),
                _ => Err(format!(
                    "'{pattern}' is not a POSIX extended regular expression"
                )),
            }
        }
    }

    /// Returns the first match at or after `start`. A text with a NUL has none.
    pub fn find(&self, text: &[u8], start: usize) -> Option<Range<usize>> {
        let rest = CString::new(&text[start..]).ok()?;
        let flags = if start == 0 { 0 } else { libc::REG_NOTBOL };
        let mut found = libc::regmatch_t { rm_so: 0, rm_eo: 0 };
        // SAFETY: The expression is compiled, and there is space for one match.
        let status = unsafe { libc::regexec(&*self.0, rest.as_ptr(), 1, &mut found, flags) };
        (status == 0).then(|| start + found.rm_so as usize..start + found.rm_eo as usize)
    }
}

impl Drop for Regex {
    fn drop(&mut self) {
        // SAFETY: The expression is compiled, and is not used again.
        unsafe { libc::regfree(&mut *self.0) };
    }
}
