//! The dashboard's API on a real cluster, as curl sees it with certificate verification on.

use anyhow::{Context, Result, ensure};
use quarry_tests::power::LoopDisk;
use quarry_tests::processes::Processes;
use quarry_tests::run::{feed, ok, wait_until};
use serde_json::{Value, json};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const WITH_DASHBOARD: [&str; 2] = ["--dashboard-listen", "127.0.0.1:0"];

/// An HTTP client with cookies.
struct Browser {
    url: String,
    ca: PathBuf,
    jar: PathBuf,
}

impl Browser {
    /// Runs `quarry dashboard` with a client file. Returns a browser that is not logged in yet, and the link's token.
    fn with_link(cluster: &Processes, file: &Path) -> Result<(Browser, String)> {
        let mut command = cluster.quarry(["dashboard"]);
        let link = String::from_utf8(ok(command.env("QUARRY_CLUSTER", file))?.stdout)?;
        let (url, token) = link.trim().split_once("#login=").context("not a link")?;
        let (ca, jar) = (file.with_extension("ca"), file.with_extension(token));
        fs::write(&ca, cluster.ok(["dashboard", "--print-ca"])?.stdout)?;
        let url = url.to_owned();
        Ok((Browser { url, ca, jar }, token.to_owned()))
    }

    fn logged_in(cluster: &Processes, file: &Path) -> Result<Browser> {
        let (browser, token) = Browser::with_link(cluster, file)?;
        ensure!(browser.log_in(&token)? == 200);
        Ok(browser)
    }

    /// Returns the status code and the output.
    fn send(&self, path: &str, flags: &[&str]) -> Result<(u16, String)> {
        let mut curl = Command::new("curl");
        curl.args([
            "-q",
            "-sS",
            "--noproxy",
            "*",
            "--max-time",
            "60",
            "-w",
            "\n%{http_code}",
        ]);
        curl.arg("--cacert")
            .arg(&self.ca)
            .arg("-b")
            .arg(&self.jar)
            .arg("-c")
            .arg(&self.jar);
        let output = ok(curl.args(flags).arg(format!("{}{path}", self.url)))?;
        let output = String::from_utf8(output.stdout)?;
        let (body, code) = output.rsplit_once('\n').context("no status code")?;
        Ok((code.parse()?, body.to_owned()))
    }

    fn post(&self, path: &str, body: &str) -> Result<u16> {
        Ok(self
            .send(path, &["-H", "Content-Type: application/json", "-d", body])?
            .0)
    }

    fn log_in(&self, token: &str) -> Result<u16> {
        self.post("api/login", &json!({ "token": token }).to_string())
    }

    fn code(&self, path: &str) -> Result<u16> {
        Ok(self.send(path, &[])?.0)
    }

    fn get(&self, path: &str) -> Result<Value> {
        let (code, body) = self.send(path, &[])?;
        ensure!(code == 200, "{path}: {code}: {body}");
        Ok(serde_json::from_str(&body)?)
    }

    fn wait_for(&self, path: &str, mut is_met: impl FnMut(&Value) -> bool) -> Result<Value> {
        let mut last = Value::Null;
        let waited = wait_until(path, || {
            std::thread::sleep(Duration::from_millis(100));
            let (code, body) = self.send(path, &[])?;
            last = serde_json::from_str(&body).unwrap_or_default();
            Ok(code == 200 && is_met(&last))
        });
        waited.with_context(|| last.to_string())?;
        Ok(last)
    }
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn start(dir: &Path, metaservers: usize) -> Result<Processes<'static>> {
    let mut cluster = Processes::on_free_ports(dir, metaservers, 2, &[])?;
    cluster.keep_logs();
    for other in 2..=metaservers {
        cluster.start(&format!("metaserver-{other}"))?;
    }
    cluster.start_with("metaserver-1", &WITH_DASHBOARD)?;
    cluster.start_several(&["dataserver-1", "dataserver-2"])?;
    Ok(cluster)
}

#[test]
fn a_user_logs_in_with_a_link_and_sees_only_what_they_may_read() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let disk = LoopDisk::new(scratch.path(), "disk", 8 << 30)?;
    let cluster = start(&disk.path().join("cluster"), 1)?;
    let admin = a_link_works_once(&cluster)?;
    store_files(&cluster, scratch.path())?;
    files_are_listed_in_pages_whatever_their_names(&admin)?;
    the_overview_and_the_charts_show_the_cluster(&cluster, &admin)?;
    bad_requests_are_refused(&admin)?;
    a_user_sees_less_and_nothing_once_revoked(&cluster, &admin, scratch.path())?;

    let old_cookies = fs::read(&admin.jar)?;
    ensure!(admin.post("api/logout", "{}")? == 200);
    fs::write(&admin.jar, old_cookies)?;
    ensure!(admin.code("api/overview")? == 401);
    Ok(())
}

fn a_link_works_once(cluster: &Processes) -> Result<Browser> {
    let (browser, token) = Browser::with_link(cluster, &cluster.client_file())?;
    let (code, page) = browser.send("", &["-i"])?;
    ensure!(
        code == 200 && page.contains("default-src 'none'") && page.contains("<html"),
        "{page}"
    );
    for endpoint in [
        "session",
        "overview",
        "series",
        "events",
        "clients",
        "schedules",
        "files",
        "chunks",
    ] {
        ensure!(
            browser.code(&format!("api/{endpoint}"))? == 401,
            "{endpoint}"
        );
    }
    ensure!(browser.log_in("mistyped")? == 401);
    ensure!(browser.log_in(&token)? == 200);
    ensure!(browser.log_in(&token)? == 401);
    ensure!(browser.get("api/session")?["admin"] == true);
    Ok(browser)
}

fn store_files(cluster: &Processes, scratch: &Path) -> Result<()> {
    let tree = scratch.join("tree");
    let odd = tree.join(OsStr::from_bytes(b"<b>\xff &#%\n"));
    for dir in [&odd, &tree.join("many"), &tree.join("secret/open")] {
        fs::create_dir_all(dir)?;
    }
    fs::write(odd.join("data"), vec![7; 100_000])?;
    for number in 0..101 {
        fs::write(tree.join(format!("many/{number:03}")), "")?;
    }
    cluster.ok([
        OsStr::new("put"),
        OsStr::new("-r"),
        tree.as_os_str(),
        OsStr::new("/"),
    ])?;
    cluster.ok(["chmod", "755", "/tree", "/tree/many", "/tree/secret/open"])?;
    cluster.ok(["chmod", "700", "/tree/secret", "/tree/many/000"])?;
    cluster.ok(["snapshot", "create", "/tree", "first"])?;
    cluster.ok(["rm", "/tree/many/100"])?;
    for dir in ["/tree", "/tree/secret/open"] {
        cluster.ok(["schedule", "add", dir, "--every", "1d"])?;
    }
    Ok(())
}

fn files_are_listed_in_pages_whatever_their_names(admin: &Browser) -> Result<()> {
    let tree = admin.get("api/files?path=/tree")?;
    let odd = &tree["entries"][0];
    ensure!(odd["name"]["text"] == "<b>\\xff &#%\\n", "{odd}");
    ensure!(odd["size"] == 100_000 && odd["files"] == 1, "{odd}");
    let raw = odd["path"]["raw"].as_str().context("no path")?;
    let chunks = admin.get(&format!("api/chunks?path={raw}/data"))?;
    let extent = &chunks["extents"][0];
    ensure!(
        extent["len"] == 100_000 && items(&extent["replicas"]).len() == 2,
        "{chunks}"
    );
    let past_the_end = admin.get(&format!("api/chunks?path={raw}/data&offset={}", u64::MAX))?;
    ensure!(items(&past_the_end["extents"]).is_empty(), "{past_the_end}");

    let is_first = |snapshot: &Value| snapshot["path"]["raw"] == "/tree/.snapshot/first";
    ensure!(items(&tree["snapshots"]).iter().any(is_first), "{tree}");
    let page = admin.get("api/files?path=/tree/.snapshot/first/many")?;
    ensure!(
        page["in_snapshot"] == true && page["next"] == "099",
        "{page}"
    );
    let page = admin.get("api/files?path=/tree/.snapshot/first/many&after=099")?;
    ensure!(
        page["entries"][0]["name"]["text"] == "100" && page["next"].is_null(),
        "{page}"
    );
    let page = admin.get("api/files?path=/tree/many&after=099")?;
    ensure!(items(&page["entries"]).is_empty(), "{page}");
    Ok(())
}

fn the_overview_and_the_charts_show_the_cluster(
    cluster: &Processes,
    admin: &Browser,
) -> Result<()> {
    let is_current = |one: &Value| {
        one["health"]["sentence"] == "The cluster is healthy." && one["capacity"]["files"] == 101
    };
    let overview = admin.wait_for("api/overview", is_current)?;
    let notices = overview["health"]["notices"].to_string();
    ensure!(
        !notices.contains("is unknown"),
        "the dashboard cannot read all of the status: {notices}"
    );
    let host = &overview["racks"][0]["hosts"][1];
    let disk = &host["servers"][0]["disks"][0];
    ensure!(
        host["host"] == "dataserver-2" && disk["state"] == "up",
        "{overview}"
    );
    ensure!(
        overview["raft"]["members"][0]["role"] == "leader",
        "{overview}"
    );
    let states = items(&overview["work"]).iter().map(|work| &work["state"]);
    ensure!(
        states.filter(|state| **state != "paused").count() == 3,
        "{overview}"
    );

    let data = "x".repeat(2_000);
    admin.wait_for("api/series", |series| {
        let has = |key: &str| {
            items(&series["samples"])
                .iter()
                .any(|sample| sample[key].as_f64() > Some(0.0))
        };
        let keys = [
            "read_bytes",
            "written_bytes",
            "meta_reads",
            "meta_writes",
            "data_ops",
            "meta_p99_us",
        ];
        if keys.into_iter().all(has) {
            return true;
        }
        // A failure shows as a missing rate.
        feed(&mut cluster.quarry(["put", "-", "/load"]), &data).ok();
        cluster.ok(["cat", "/load"]).ok();
        false
    })?;
    Ok(())
}

fn bad_requests_are_refused(admin: &Browser) -> Result<()> {
    let (long_name, long_head) = (
        format!("api/files?path=/{}", "n".repeat(300)),
        "x".repeat(33_000),
    );
    for (path, expected) in [
        ("api/files?path=/missing", 404),
        ("api/files?path=/tree/.snapshot/missing", 404),
        ("api/files?path=%zz", 400),
        ("api/files?path=/a%00b", 400),
        (long_name.as_str(), 400),
        ("api/chunks?path=/tree", 400),
        ("api/series?after=soon", 400),
        ("api/missing", 404),
        ("assets/missing.js", 404),
    ] {
        let (code, body) = admin.send(path, &[])?;
        ensure!(
            code == expected && body.contains("\"error\""),
            "{path}: {code}: {body}"
        );
    }
    ensure!(admin.send("api/files", &["-X", "DELETE"])?.0 == 405);
    ensure!(admin.send("api/logout", &["-d", "{}"])?.0 == 415);
    ensure!(admin.post("api/login", "junk")? == 400);
    // The server closes the connection, which may reset it before curl has read the status.
    let (large_body, large_head) = (
        admin.post("api/login", &"x".repeat(2_000)),
        admin.code(&long_head),
    );
    ensure!(matches!(large_body, Ok(413) | Err(_)), "{large_body:?}");
    ensure!(
        matches!(large_head, Ok(414 | 431) | Err(_)),
        "{large_head:?}"
    );
    admin.get("api/session").map(drop)
}

fn a_user_sees_less_and_nothing_once_revoked(
    cluster: &Processes,
    admin: &Browser,
    scratch: &Path,
) -> Result<()> {
    let file = scratch.join("anna.toml");
    let out = file.to_str().context("not UTF-8")?;
    cluster.ok(["user", "add", "anna", "--uid", "4711", "--out", out])?;
    let anna = Browser::logged_in(cluster, &file)?;
    ensure!(anna.get("api/session")?["admin"] == false);
    let secret = &anna.get("api/files?path=/tree")?["entries"][2];
    ensure!(
        secret["name"]["text"] == "secret" && secret["files"].is_null(),
        "{secret}"
    );
    for path in [
        "api/files?path=/tree/secret",
        "api/files?path=/tree/secret/open",
        "api/files?path=/tree/.snapshot/first/secret",
        "api/chunks?path=/tree/many/000",
    ] {
        ensure!(
            (anna.code(path)?, admin.code(path)?) == (403, 200),
            "{path}"
        );
    }
    let schedules = |browser: &Browser| {
        browser
            .get("api/schedules")
            .map(|list| items(&list["schedules"]).len())
    };
    ensure!((schedules(&anna)?, schedules(admin)?) == (1, 2));

    let runtime = tokio::runtime::Runtime::new()?;
    let admin_file = quarry_client::ClientFile::load(&cluster.client_file())?;
    let _connected = runtime.block_on(quarry_client::Client::connect(admin_file.clone()))?;
    let is_listed = |list: &Value| {
        items(&list["clients"])
            .iter()
            .any(|one| one["user"] == admin_file.user)
    };
    ensure!(is_listed(&admin.get("api/clients")?) && !is_listed(&anna.get("api/clients")?));

    let (late, token) = Browser::with_link(cluster, &file)?;
    cluster.ok(["user", "revoke", "anna"])?;
    ensure!(anna.code("api/files?path=/tree")? != 200);
    wait_until("the revoked user is logged out", || {
        Ok(anna.code("api/overview")? == 401)
    })?;
    ensure!(late.log_in(&token)? == 401);
    let refused = cluster.quarry(["dashboard", "--cluster", out]).output()?;
    ensure!(
        !refused.status.success() && refused.stdout.is_empty(),
        "{refused:?}"
    );

    // A new certificate does not revive the old session.
    fs::remove_file(&file)?;
    cluster.ok(["user", "renew", "anna", "--out", out])?;
    let renewed = Browser::logged_in(cluster, &file)?;
    ensure!((renewed.code("api/files")?, anna.code("api/files")?) == (200, 401));
    Ok(())
}

mod long {
    use super::*;
    use quarry_common::identity::Authority;
    use quarry_common::ids::ClusterId;
    use quarry_tests::cluster::Dev;
    use std::time::SystemTime;

    fn has_event(events: &Value, part: &str) -> bool {
        let mut texts = items(&events["events"])
            .iter()
            .filter_map(|event| event["text"].as_str());
        texts.any(|text| text.contains(part))
    }

    #[test]
    fn failures_are_shown_and_a_login_needs_no_leader() -> Result<()> {
        let scratch = tempfile::tempdir()?;
        let disk = LoopDisk::new(scratch.path(), "disk", 8 << 30)?;
        let mut cluster = start(&disk.path().join("cluster"), 2)?;
        feed(
            &mut cluster.quarry(["put", "-", "/file"]),
            &"x".repeat(2_000),
        )?;
        let first = Browser::logged_in(&cluster, &cluster.client_file())?;
        first.wait_for("api/overview", |one| one["health"]["level"] == "ok")?;
        let off = cluster
            .quarry(["dashboard", "--server", "meta-2"])
            .output()?;
        ensure!(
            String::from_utf8_lossy(&off.stderr).contains("--dashboard-listen"),
            "{off:?}"
        );

        cluster.kill("dataserver-2")?;
        first.wait_for("api/events", |events| {
            has_event(events, "Dataserver 2 on dataserver-2 is down")
        })?;
        let health = &first.get("api/overview")?["health"];
        ensure!(
            health["level"] != "ok" && health["problems"].to_string().contains("start it"),
            "{health}"
        );

        cluster.kill("metaserver-2")?;
        first.wait_for("api/overview", |one| one["has_leader"] == false)?;
        let second = Browser::logged_in(&cluster, &cluster.client_file())?;
        let overview = second.get("api/overview")?;
        ensure!(
            overview["health"]["problems"]
                .to_string()
                .contains("start metaserver 2"),
            "{overview}"
        );
        ensure!(overview["capacity"]["files"] == 1, "{overview}");
        ensure!(second.code("api/files")? == 503);

        cluster.start_several(&["metaserver-2", "dataserver-2"])?;
        second.wait_for("api/overview", |one| {
            one["health"]["sentence"] == "The cluster is healthy."
        })?;
        second.wait_for("api/files", |files| {
            files["entries"][0]["name"]["text"] == "file"
        })?;
        ensure!(has_event(&second.get("api/events")?, "has no leader"));
        Ok(())
    }

    #[test]
    fn an_operators_certificate_is_served_under_the_operators_name() -> Result<()> {
        let scratch = tempfile::tempdir()?;
        let addresses = Processes::free_addresses(2)?;
        let mut cluster = Processes::init(&scratch.path().join("cluster"), &addresses, None)?;
        let (now, pem) = (SystemTime::now(), scratch.path().join("web.pem"));
        let other_ca = Authority::create(ClusterId([9; 16]), now)?;
        fs::write(
            &pem,
            other_ca.issue_for_web("localhost", Duration::from_secs(3_600), now)?,
        )?;
        let pem = pem.to_str().context("not UTF-8")?;
        let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let (listen, url) = (
            address.to_string(),
            format!("https://localhost:{}", address.port()),
        );
        let flags = [
            "--dashboard-listen",
            &listen,
            "--dashboard-url",
            &url,
            "--dashboard-cert",
            pem,
        ];
        cluster.start_with("metaserver-1", &flags)?;

        let (browser, token) = Browser::with_link(&cluster, &cluster.client_file())?;
        ensure!(browser.url == format!("{url}/"));
        ensure!(
            browser.log_in(&token).is_err(),
            "the cluster's CA must not match"
        );
        fs::write(&browser.ca, other_ca.to_pem())?;
        ensure!(browser.log_in(&token)? == 200);
        let is_empty = |one: &Value| {
            one["health"]["sentence"]
                .to_string()
                .contains("no dataservers")
        };
        browser.wait_for("api/overview", is_empty).map(drop)
    }

    #[test]
    fn a_development_cluster_needs_no_login_but_a_loopback_name() -> Result<()> {
        let scratch = tempfile::tempdir()?;
        let mut dev = Dev::start(&scratch.path().join("cluster"), 1)?;
        let url = String::from_utf8(dev.ok(["dashboard"])?.stdout)?
            .trim()
            .to_owned();
        ensure!(url.starts_with("http://127.0.0.1:") && dev.dev(&["--detach"])?.contains(&url));
        let (ca, jar) = (dev.client_file(), scratch.path().join("jar"));
        let browser = Browser { url, ca, jar };
        ensure!(browser.get("api/session")?["login"] == false);
        browser.wait_for("api/files", |files| {
            files["entries"][0]["name"]["text"] == "home"
        })?;
        ensure!(
            browser
                .send("api/files", &["-H", "Host: quarry.invalid"])?
                .0
                == 403
        );
        dev.stop()?;
        dev.start_again_with(&["--no-dashboard"])?;
        ensure!(dev.refused(["dashboard"])?.contains("its dashboard is off"));
        dev.stop()
    }
}
