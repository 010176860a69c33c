//! An identity is no wider, and lasts no longer, than the rules allow.

use super::site::SecuredSite;
use anyhow::{Context, Result, ensure};
use quarry_tests::run::{feed, ok, wait_until};
use serde_json::Value;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

const ORIGIN: &str = "http://localhost:9870";

fn url(rest: &str) -> String {
    format!("{ORIGIN}/webhdfs/v1/{rest}")
}

/// Sends a request with a ticket, and returns a text from its JSON response.
fn field(site: &SecuredSite, method: &str, rest: &str, pointer: &str) -> Result<String> {
    let (_, body) = site.realm.curl(&["-X", method, &url(rest)])?;
    let answer: Value = serde_json::from_str(&body)?;
    let text = answer.pointer(pointer).and_then(Value::as_str);
    Ok(text.context(body)?.to_owned())
}

fn data_url(site: &SecuredSite, method: &str, rest: &str) -> Result<String> {
    field(
        site,
        method,
        &format!("{rest}&doas=anna&noredirect=true"),
        "/Location",
    )
}

/// Whether a request succeeds without a ticket.
fn works(site: &SecuredSite, args: &[&str]) -> Result<bool> {
    Ok(site.realm.curl(&[&["--no-negotiate"], args].concat())?.0 < 300)
}

fn start_as_proxy() -> Result<SecuredSite> {
    let site = SecuredSite::start("privacy")?;
    for path in ["/file", "/other"] {
        feed(&mut site.dev.quarry(["put", "-", path]), "text")?;
        site.dev.ok(["chmod", "666", path])?;
    }
    site.realm.log_in("hive/localhost")?;
    Ok(site)
}

#[test]
fn a_data_url_reads_or_writes_one_path_as_one_user_while_its_proxy_may() -> Result<()> {
    let site = start_as_proxy()?;
    let read = data_url(&site, "GET", "file?op=OPEN")?;
    ensure!(works(&site, &[&format!("{read}&offset=1")])?);
    for (method, changed) in [
        ("GET", format!("{read}&doas=yarn")),
        ("GET", read.replace("/file", "/other")),
        ("GET", read.replace("OPEN", "GETDELEGATIONTOKEN")),
        ("POST", read.replace("OPEN", "APPEND")),
        ("DELETE", read.replace("OPEN", "DELETE")),
    ] {
        ensure!(!works(&site, &["-X", method, &changed])?, changed);
    }
    let write = data_url(&site, "PUT", "new?op=CREATE")?.replace(ORIGIN, "");
    let mut upload = TcpStream::connect("127.0.0.1:9870")?;
    write!(upload, "PUT {write} HTTP/1.0\r\nContent-Length: 2\r\n\r\na")?;
    let contents = || -> Result<_> { Ok(site.dev.quarry(["cat", "/new"]).output()?.stdout) };
    wait_until("the upload runs", || Ok(contents()? == b"a"))?;
    // A download could be broken off instead of refused.
    let checksum = read.replace("OPEN", "GETFILECHECKSUM");
    ensure!(works(&site, &[&checksum])?);
    site.dev.ok(["user", "proxy", "hive", "--remove"])?;
    wait_until("the URL ends", || Ok(!works(&site, &[&checksum])?))?;
    upload.write_all(b"b")?;
    let mut response = String::new();
    upload.read_to_string(&mut response)?;
    ensure!(
        response.contains("has ended") && contents()? == b"a",
        response
    );
    Ok(())
}

#[test]
fn tokens_and_urls_end_with_the_right_of_their_proxy() -> Result<()> {
    let site = start_as_proxy()?;
    let run = |lines: &str| {
        lines
            .split("; ")
            .try_for_each(|line| site.dev.ok(line.split(' ')).map(drop))
    };
    run("group add crew")?;
    for (change, survives) in [
        ("user proxy hive --user anna", true),
        ("user proxy hive --user yarn", false),
        ("user proxy hive --everyone --from 10.0.0.0/8", false),
        (
            "user proxy hive --remove; user proxy hive --everyone",
            false,
        ),
        ("group remove-member crew anna", false),
        ("user revoke hive", false),
        ("user remove hive", false),
    ] {
        run("group add-member crew anna; user proxy hive --group crew")?;
        let token = field(
            &site,
            "GET",
            "?op=GETDELEGATIONTOKEN&doas=anna",
            "/Token/urlString",
        )?;
        // A login with the token also refreshes the gateway's accounts.
        let with_token = url(&format!("file?op=OPEN&delegation={token}"));
        let read = data_url(&site, "GET", "file?op=OPEN")?;
        let both = || -> Result<_> { Ok([works(&site, &[&with_token])?, works(&site, &[&read])?]) };
        ensure!(both()? == [true; 2], "before {change}");
        run(change)?;
        ensure!(both()? == [survives; 2], "after {change}");
    }

    site.realm.log_in("anna")?;
    let status = url("?op=GETFILESTATUS");
    site.realm.curl(&["-c", "cookies", &status])?;
    let has_login = || works(&site, &["-b", "cookies", &status]);
    ensure!(has_login()?);
    run("user revoke anna")?;
    wait_until("the cookie ends", || Ok(!has_login()?))
}

#[test]
fn a_mapping_rule_is_applied_or_refused() -> Result<()> {
    let mut site = SecuredSite::start("privacy")?;
    site.realm.log_in("hive/localhost")?;
    let path = site.realm.file("krb5.conf");
    let plain = fs::read_to_string(&path)?;
    let with_rule = |rule| {
        plain.replace(
            '}',
            &format!("auth_to_local = {rule}\nauth_to_local = DEFAULT\n}}"),
        )
    };
    let lowercase = with_rule("RULE:[2:$1@$0](hive@TEST)s/.*/ANNA//L");
    for (settings, home) in [
        (with_rule("RULE:[2:$1](hive)s/.*/yarn/"), "/user/yarn"),
        (with_rule("RULE:[2:$1](nn)s/.*/hdfs//L"), "/user/hive"),
        (
            lowercase.replace("default_realm = TEST\n", ""),
            "/user/anna",
        ),
        (lowercase, "/user/anna"),
    ] {
        fs::write(&path, &settings)?;
        site.restart(&[])?;
        ensure!(
            field(&site, "GET", "?op=GETHOMEDIRECTORY", "/Path")? == home,
            settings
        );
    }
    fs::write(&path, with_rule(r"RULE:[2:$1](\Qhive\E)s/.*/anna/"))?;
    wait_until("logins are refused", || {
        let (_, body) = site.realm.curl(&[&url("?op=GETHOMEDIRECTORY")])?;
        Ok(body.contains("invalid auth_to_local rule"))
    })?;
    let line = "gateway hdfs --listen 127.0.0.1:0 --keytab keytab --principal hdfs/localhost@TEST";
    let started = ok(&mut site.realm.join(site.dev.quarry(line.split(' '))));
    ensure!(
        started.is_err_and(|error| format!("{error:#}").contains("invalid auth_to_local rule"))
    );
    Ok(())
}
