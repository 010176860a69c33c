//! Recursive commands stay in their tree, whatever symbolic links it has.

use anyhow::{Result, ensure};
use quarry_tests::hdfs::{Gateway, SIMPLE, Site};
use quarry_tests::run::{feed, ok};

const REFUSED: &str = "cannot make changes through links";

/// `/tree` has links into root's private `/other`. Those named `planted` belong to a user who cannot read it.
fn site_with_links(flags: &[&'static str]) -> Result<Site> {
    let site = Site::start_with(1, flags)?;
    for line in [
        "user add bob",
        "mkdir -p /tree /other/sub /source/dir /real",
        "touch /tree/own /other/secret /source/dir/new",
        "ln -s /other /tree/dir",
        "ln -s ../other/secret /tree/file",
        "mkdir /real/v2",
        "ln -s v2 /real/current",
        "chown -R hadoop /tree /other /source /real",
        "chmod -R 700 /other",
        "chown root /other",
        "acl set user:hadoop:rwx /other",
        "ln -s /other/secret /tree/planted",
        "ln -s /source/dir/new /tree/readable",
        "chown -h bob /tree/planted /tree/readable",
        "ln -s /source/../real /site",
        "ln -s /tree/dir /indirect",
    ] {
        site.dev.ok(line.split(' '))?;
    }
    Ok(site)
}

fn other_tree(site: &Site) -> Result<Vec<u8>> {
    let mut state = site.dev.ok(["ls", "-lR", "/other"])?.stdout;
    state.extend(site.dev.ok(["acl", "get", "-R", "/other"])?.stdout);
    Ok(state)
}

fn run_shell_commands(site: &Site, file_system: &str) -> Result<()> {
    let before = other_tree(site)?;
    let commands = [
        ("-chmod -R 775 /tree", REFUSED),
        ("-stat mode=%a /tree/own", "mode=775"),
        ("-chgrp -R hadoop /tree/*", REFUSED),
        ("-setfacl -R -m user:bob:rwx /tree", REFUSED),
        ("-chmod 777 /tree/dir/secret", REFUSED),
        ("-rm -r /tree/dir/sub", REFUSED),
        ("-mv /tree/dir/secret /taken", REFUSED),
        ("-mv /tree/own /tree/dir", REFUSED),
        ("-mkdir -p /tree/dir/a/b", REFUSED),
        ("-cp /source/dir /tree", REFUSED),
        ("-appendToFile conf/core-site.xml /tree/file", REFUSED),
        ("-cat /tree/file /tree/dir/secret", "exit 0"),
        ("-ls /tree/dir", "/tree/dir/secret"),
        ("-count /tree/dir", " 0            1 "),
        ("-cp /tree /copy", "exit 1"),
        ("-mkdir -p /site/a/b", "exit 0"),
        ("-cp /tree/own /site/a", "exit 0"),
        ("-rm -r /site/a", "exit 0"),
        ("-touchz /real/current/new", "exit 0"),
        ("-rm /real/v2/new", "exit 0"),
        ("-touchz /indirect/new", REFUSED),
        ("-setfattr -n user.s3.owner.x /tree", "S3 setting"),
        ("-rm -r /tree", "exit 0"),
    ];
    let lines = commands.map(|(line, _)| format!("-fs {file_system} {line}"));
    let output = feed(&mut site.hadoop.java("Shell"), &lines.join("\n"))?;
    let mut rest = output.as_str();
    for (line, expected) in commands {
        let own;
        (own, rest) = rest.split_at(rest.find("== exit ").map_or(0, |at| at + 9));
        ensure!(own.contains(expected), "{line}: {own}");
    }
    ensure!(site.dev.ok(["ls", "/copy"])?.stdout == b"file\nown\nreadable\n");
    ensure!(other_tree(site)? == before);
    Ok(())
}

#[test]
fn shell_commands_read_through_links_but_change_nothing() -> Result<()> {
    run_shell_commands(&site_with_links(&[])?, "hdfs://quarry")
}

mod long {
    use super::*;

    #[test]
    fn webhdfs_and_shards_have_the_same_rules() -> Result<()> {
        let site = site_with_links(&["--shards", "3"])?;
        let mut command = site.dev.quarry(["gateway", "hdfs"]);
        command
            .args(SIMPLE)
            .args(["--http-listen", "127.0.0.1:9870"]);
        let _web = Gateway::start(command, "127.0.0.1:8030")?;
        run_shell_commands(&site, "webhdfs://127.0.0.1:9870")
    }

    #[test]
    fn distcp_stays_in_its_trees() -> Result<()> {
        let site = site_with_links(&[])?;
        let before = other_tree(&site)?;
        let distcp = |line: &str| {
            let mut java = site.hadoop.java("org.apache.hadoop.tools.DistCp");
            ok(java.args(line.split(' ')))
        };
        distcp("-pubpax /tree /copy")?;
        ensure!(site.dev.ok(["ls", "/copy"])?.stdout == b"dir\nfile\nown\nreadable\n");
        ensure!(site.dev.ok(["ls", "/copy/dir"])?.stdout.is_empty());
        ensure!(distcp("-update -delete -pubp /source /tree").is_err());
        distcp("-update -delete /copy /tree")?;
        distcp("-update -delete /source/dir /tree")?;
        ensure!(other_tree(&site)? == before);
        Ok(())
    }
}
