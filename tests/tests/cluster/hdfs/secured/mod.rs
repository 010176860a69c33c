//! Gateways with Kerberos and protected connections.

mod identities;
mod long;
mod site;
mod web;

use super::run_suite;
use anyhow::{Result, ensure};
use quarry_tests::run::wait_until;
use site::{Background, SecuredSite};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;

/// Runs `Secured.java`, and returns whether its names or its data were visible on the gateway's port.
fn shows_marker(site: &SecuredSite) -> Result<bool> {
    let mut tcpdump = site.realm.tool("tcpdump");
    tcpdump.args("-i lo -B 65536 -U -Z root -w - port 8020".split(' '));
    tcpdump
        .stdout(File::create(site.realm.file("capture"))?)
        .stderr(File::create(site.realm.file("tcpdump.log"))?);
    let _tcpdump = Background(tcpdump.spawn()?);
    site.wait_for_line("tcpdump.log", &["listening"])?;
    run_suite(site.java("Suite").arg("Secured"), 5, &[])?;
    TcpStream::connect("127.0.0.1:8020")?.write_all(b"THE END")?;
    let has = |text: &[u8]| {
        Ok(fs::read(site.realm.file("capture"))?
            .windows(text.len())
            .any(|part| part == text))
    };
    wait_until("the capture is complete", || has(b"THE END"))?;
    has(b"MARKER")
}

#[test]
fn privacy_hides_names_and_data_and_the_audit_log_names_the_real_user() -> Result<()> {
    let site = SecuredSite::start("privacy")?;
    let refused: [(&[u8], &str); 3] = [
        (b"\0\x1c\x51", "a plain data connection is not allowed"),
        (b"hrpc\x09\0\xdf\0\x10\0\0", "exceeds the gateway's limit"),
        (b"\xde\xad\xbe\xef\xff\xff\x7f", "is limited to"),
    ];
    for (start, cause) in refused {
        let (mut stream, mut answer) = (TcpStream::connect("127.0.0.1:8020")?, Vec::new());
        stream.write_all(start)?;
        stream.read_to_end(&mut answer)?;
        ensure!(String::from_utf8_lossy(&answer).contains(cause), cause);
        site.wait_for_line("gateway.log", &[cause])?;
    }
    ensure!(!shows_marker(&site)?);
    let proxied = r#""on_behalf_of":"anna""#;
    let expected: [&[&str]; 5] = [
        &[
            proxied,
            r#""real_user":"hive","op":"create","path":"/MARKER-proxied""#,
        ],
        &[
            proxied,
            r#""real_user":"hive","op":"write","path":"/MARKER-token""#,
        ],
        &[r#""on_behalf_of":"yarn","op":"refused","path":"/MARKER-private""#],
        &[
            r#""call":"login""#,
            "yarn is not allowed to impersonate anna",
        ],
        &[r#""op":"admin""#, "SetProxy"],
    ];
    expected
        .iter()
        .try_for_each(|parts| site.wait_for_line("audit.log", parts))
}
