//! Text for people: values, tables and errors.

pub mod format;
pub mod table;

/// Formats an error with its causes, omitting repeated causes and repeated names.
pub fn error_text(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain() {
        let part = cause.to_string();
        if text.is_empty() {
            text = part;
        } else if !text.contains(&part) {
            let mut rest = part.as_str();
            while let Some((name, after)) = rest.split_once(": ")
                && names(&text, name)
            {
                rest = after;
            }
            text = format!("{text}: {rest}");
        }
        // A refused certificate's error already quotes the reason that its source gives.
        let own = cause.downcast_ref::<quarry_common::Error>();
        if own.is_some_and(|error| error.code == quarry_common::Code::WrongRole) {
            break;
        }
    }
    text
}

/// Whether `text` ends with `name`, or starts with it as a source: `a to /b` names both `a` and
/// `/b`.
fn names(text: &str, name: &str) -> bool {
    let name = name.trim_matches('\'');
    let before = text.strip_suffix(name);
    let after = text.strip_prefix(name);
    before.is_some_and(|before| before.is_empty() || before.ends_with(' '))
        || after.is_some_and(|after| after.starts_with(" to "))
}
