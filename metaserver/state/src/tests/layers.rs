//! Checks that each layer imports only the layers that the crate's documentation lists before it.

use std::fs;
use std::path::Path;

const ROOT: &str = include_str!("../lib.rs");

/// The layers, from the bottom up.
fn layers() -> Vec<&'static str> {
    let numbered = ROOT.lines().filter_map(|line| line.split_once(". [`"));
    numbered.map(|(_, rest)| first_word(rest)).collect()
}

fn first_word(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_alphanumeric() && c != '_');
    &text[..end.unwrap_or(text.len())]
}

/// The lines of a formatted file, without comments and without the top-level items that only tests compile.
fn production_lines(source: &str) -> impl Iterator<Item = &str> {
    let mut in_test = false;
    source.lines().filter(move |line| {
        let is_test = in_test || *line == "#[cfg(test)]";
        let ends_item = !line.starts_with([' ', '/']) && line.ends_with([';', '}']);
        in_test = is_test && !ends_item;
        !is_test && !line.trim_start().starts_with("//")
    })
}

/// The lines of a module and its descendants that name anything in the crate's root except the `allowed` layers. That
/// includes `use crate::{..}`. A layer has depth 1.
fn violations(module: &Path, depth: usize, allowed: &[&str]) -> Vec<String> {
    let source = fs::read_to_string(module.with_extension("rs"))
        .or_else(|_| fs::read_to_string(module.join("mod.rs")))
        .unwrap();
    let relative_root = "super::".repeat(depth);
    let mut found = Vec::new();
    for line in production_lines(&source) {
        let absolute = line.split("crate::").skip(1);
        let mut paths = absolute.chain(line.split(&relative_root).skip(1));
        if paths.any(|path| !allowed.contains(&first_word(path))) {
            found.push(format!("{}: {line}", module.display()));
        }
        if let Some(child) = declared_module(line) {
            found.extend(violations(&module.join(child), depth + 1, allowed));
        }
    }
    found
}

fn declared_module(line: &str) -> Option<&str> {
    let mut words = line.strip_suffix(';')?.rsplit(' ');
    let name = words.next()?;
    (words.next()? == "mod").then_some(name)
}

#[test]
fn no_layer_imports_a_higher_one() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let layers = layers();
    let modules = production_lines(ROOT).filter_map(declared_module);
    for module in modules.filter(|module| *module != "deprecated") {
        let rank = layers.iter().position(|layer| *layer == module);
        let rank = rank.unwrap_or_else(|| panic!("lib.rs does not list the layer '{module}'"));
        let found = violations(&src.join(module), 1, &layers[..=rank]);
        assert!(found.is_empty(), "imports of higher layers: {found:#?}");
    }
    let found = violations(&src.join("engine"), 1, &["engine"]);
    assert!(!found.is_empty(), "the search for imports is broken");
}
