//! WebHDFS with curl: SPNEGO, tokens, TLS and bad tickets.

use super::site::{Realm, SecuredSite};
use anyhow::{Context, Result, ensure};
use quarry_tests::run::{ok, wait_until};
use serde_json::Value;
use std::fs;

const ROOT: &str = "http://localhost:9870/webhdfs/v1/?op=LISTSTATUS";

#[test]
fn curl_works_over_tls_with_tickets_and_with_tokens_until_they_expire() -> Result<()> {
    let mut site = SecuredSite::start("privacy")?;
    let line = "req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -keyout key -out cert";
    ok(site.realm.tool("openssl").args(line.split(' ')))?;
    site.restart(&["--tls-cert", "cert", "--tls-key", "key"])?;
    let send = |site: &SecuredSite, flags: &[&str], query: &str| {
        let url = format!("https://localhost:9870/webhdfs/v1/a+%C3%A9%20b?{query}");
        site.realm
            .curl(&[&["--cacert", "cert", &url], flags].concat())
    };
    let token = |site: &SecuredSite| -> Result<String> {
        let answer: Value =
            serde_json::from_str(&send(site, &[], "op=GETDELEGATIONTOKEN&doas=anna")?.1)?;
        Ok(answer["Token"]["urlString"]
            .as_str()
            .context("no token")?
            .to_owned())
    };
    let text: String = (0..1_500_000).map(|number| format!("{number}\n")).collect();
    fs::write(site.realm.file("data"), &text)?;
    site.realm.log_in("hive/localhost")?;
    ensure!(send(&site, &["-T", "data"], "op=create&doas=anna&permission=600")?.0 == 201);
    ensure!(send(&site, &["-d", "end"], "op=APPEND&doas=anna")?.0 == 200);
    ensure!(site.dev.ok(["cat", "/a+é b"])?.stdout == format!("{text}end").as_bytes());
    let lasting = format!("op=OPEN&offset=2&length=3&delegation={}", token(&site)?);
    for (flags, query, status) in [
        (&[][..], "op=OPEN", 403),
        (&[], "op=OPEN&doas=hdfs", 403),
        (&[], "op=OPEN&user.name=anna", 403),
        (
            &["-b", "hadoop.auth=u=anna&e=9999999999999&s=AAAA"],
            "op=OPEN",
            403,
        ),
        (&["-H", "Origin: null"], "op=OPEN&doas=anna", 403),
        (&[], "op=OPEN&doas=anna&offset=x", 400),
        (&[], "op=DELETE&doas=anna", 400),
    ] {
        let answer = send(&site, flags, query)?;
        ensure!(
            answer.0 == status && answer.1.contains("RemoteException"),
            "{query}: {answer:?}"
        );
    }

    site.restart(&[
        "--tls-cert",
        "cert",
        "--tls-key",
        "key",
        "--token-renew-interval",
        "1s",
    ])?;
    let brief = format!("op=GETFILESTATUS&delegation={}", token(&site)?);
    site.realm.kdc = None;
    ensure!(
        send(&site, &[], "op=GETFILESTATUS")?.0 == 200,
        "a ticket needs no KDC"
    );
    ok(&mut site.realm.tool("kdestroy"))?;
    ensure!(send(&site, &[], "op=GETFILESTATUS")?.0 == 401);
    wait_until("the token expires", || {
        Ok(send(&site, &[], &brief)?.1.contains("not renewed"))
    })?;
    ensure!(send(&site, &[], &lasting)? == (200, "1\n2".to_owned()));
    Ok(())
}

#[test]
fn bad_tickets_and_keytabs_are_refused_with_their_cause() -> Result<()> {
    let site = SecuredSite::start("privacy")?;
    let line = "gateway hdfs --listen 127.0.0.1:0 --keytab keytab --principal nn/other@TEST";
    let output = site.realm.join(site.dev.quarry(line.split(' '))).output()?;
    ensure!(
        String::from_utf8(output.stderr)?
            .contains("cannot use the keytab keytab for nn/other@TEST")
    );

    ensure!(Realm::start(8889)?.curl(&[ROOT])?.0 == 401);
    site.wait_for_line("gateway.log", &["GSS initiate failed", "decrypt"])?;
    site.realm.log_in("stranger")?;
    ensure!(site.realm.curl(&[ROOT])?.0 == 403);
    site.wait_for_line("gateway.log", &["'stranger' does not exist"])?;

    site.realm.log_in("anna")?;
    ensure!(site.realm.curl(&[ROOT])?.0 == 200);
    ok(site
        .realm
        .tool("faketime")
        .args("-f +1h curl -s --noproxy * --negotiate -u :".split(' '))
        .arg(ROOT))?;
    site.wait_for_line("gateway.log", &["Clock skew too great"])?;
    ensure!(site.realm.curl(&[ROOT])?.0 == 200);
    Ok(())
}
