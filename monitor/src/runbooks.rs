//! The runbooks of the alerts as a web page. Every exporter serves it, so that an alert can link to one that is up.

const SOURCE: &str = include_str!("../../docs/runbooks/alerts.md");

const HEAD: &str = "<!doctype html>\n<html lang=en><meta charset=utf-8><title>Quarry alerts</title>\
    <meta name=viewport content='width=device-width'>\
    <style>body{font:1rem/1.5 sans-serif;max-width:50rem;margin:auto;padding:1rem}\
    :target{background:#fe9}td{padding-right:2rem}</style>\n";

/// Where the package installs the pages that the runbooks refer to.
const MANUAL: &str = "/usr/share/doc/quarry/docs";

/// Renders the subset of Markdown that the runbooks use.
pub(crate) fn page() -> String {
    let blocks: Vec<String> = SOURCE.trim().split("\n\n").map(block).collect();
    format!("{HEAD}{}\n", blocks.join("\n"))
}

fn block(source: &str) -> String {
    let text = inline(source);
    let (marker, rest) = text.split_once(' ').unwrap_or_default();
    match marker {
        "#" | "##" | "###" => {
            let level = marker.len();
            let id = rest.to_lowercase();
            format!("<h{level} id=\"{id}\">{rest}</h{level}>")
        }
        "1." => {
            let item = |line: &str| match line.split_once(". ") {
                Some((number, rest)) if number.parse::<u8>().is_ok() => format!("<li>{rest}"),
                _ => line.to_owned(),
            };
            format!("<ol>{}</ol>", String::from_iter(text.lines().map(item)))
        }
        "|" => {
            let rows = text.lines().filter(|line| !line.starts_with("| ---"));
            let rows = rows.map(|line| line.trim_end_matches('|').replace('|', "<td>"));
            format!("<table><tr>{}</table>", Vec::from_iter(rows).join("<tr>"))
        }
        _ => format!("<p>{text}</p>"),
    }
}

/// Renders code spans, and replaces each link with the path of its page.
fn inline(source: &str) -> String {
    let escaped = source.replace('&', "&amp;").replace('<', "&lt;");
    let mut html = String::new();
    let mut rest = escaped.as_str();
    while let Some((before, after)) = rest.split_once("](")
        && let Some((before, label)) = before.rsplit_once('[')
        && let Some((target, after)) = after.split_once(')')
    {
        let path = match target.strip_prefix("../") {
            Some(path) => format!("{MANUAL}/{path}"),
            None => format!("{MANUAL}/runbooks/{target}"),
        };
        html += &format!("{before}{label} <small>({path})</small>");
        rest = after;
    }
    html += rest;
    let span = |(at, part): (usize, &str)| match at % 2 {
        0 => part.to_owned(),
        _ => format!("<code>{part}</code>"),
    };
    html.split('`').enumerate().map(span).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_markdown_is_left() {
        let page = page();
        for syntax in ["](", "`", "**", "# ", "|", "<p>- ", "/../"] {
            assert!(!page.contains(syntax), "{syntax} in {page}");
        }
        assert_eq!(
            block("1. Run `a <b`.\n2. See [c](../d.md)."),
            format!(
                "<ol><li>Run <code>a &lt;b</code>.<li>See c <small>({MANUAL}/d.md)</small>.</ol>"
            )
        );
    }
}
