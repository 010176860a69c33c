//! Each copy of the version and of the feature level agrees with the code.

use quarry_common::version::FeatureLevel;

const VERSION: &str = env!("CARGO_PKG_VERSION");

fn read(path: &str) -> String {
    std::fs::read_to_string(format!("{}/../{path}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

#[test]
fn the_helm_chart_has_this_version_and_level() {
    let chart = read("packaging/helm/Chart.yaml");
    for expected in [
        format!("version: {VERSION}"),
        format!("appVersion: {VERSION}"),
        format!("quarry/feature-level: \"{}\"", FeatureLevel::LATEST),
    ] {
        let is_there = chart.lines().any(|line| line.trim() == expected);
        assert!(is_there, "Chart.yaml lacks '{expected}'");
    }
}

#[test]
fn the_manual_installs_this_version_and_describes_its_level() {
    for (page, prefix) in [
        ("start/installing", "quarry-fs_"),
        ("start/container", "/quarry:"),
        ("operate/kubernetes", "/quarry:"),
    ] {
        let text = read(&format!("docs/{page}.md"));
        let current = text.matches(&format!("{prefix}{VERSION}")).count();
        assert_eq!(current, text.matches(prefix).count().max(1), "{page}");
    }
    let heading = format!("Level {} enables", FeatureLevel::LATEST);
    assert!(read("docs/operate/upgrading.md").contains(&heading));
}

#[test]
fn every_earlier_version_of_the_changelog_is_a_tested_release() {
    let first_word = |line: &str| line.split(' ').next().map(str::to_owned);
    let changelog = read("docs/reference/changelog.md");
    let headings = changelog
        .lines()
        .rev()
        .filter_map(|line| line.strip_prefix("## "));
    let releases = read("tests/fixtures/releases.txt");
    let versions = releases.lines().chain([VERSION]);
    assert_eq!(
        Vec::from_iter(headings.map(first_word)),
        Vec::from_iter(versions.map(first_word))
    );
}
