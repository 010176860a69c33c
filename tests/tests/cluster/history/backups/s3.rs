//! Backups to an S3 server behind a proxy that injects faults.

use super::proxy::{Fault, Proxy};
use super::tool;
use anyhow::{Result, ensure};
use quarry_tests::cluster::Dev;
use quarry_tests::compare::assert_same;
use quarry_tests::generator::{Scale, make};
use quarry_tests::power::LoopDisk;
use quarry_tests::run::{json, ok, utf8};
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

const READY_WITHIN: Duration = Duration::from_secs(60);

/// The server; killed when dropped.
struct Server {
    process: Child,
    address: SocketAddr,
}

impl Server {
    /// Starts a server with one bucket.
    fn start(log: &Path) -> Result<Server> {
        // The port is free now, and very likely stays so until the server binds it.
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let process = tool("moto_server")?
            .args(["-H", "127.0.0.1", "-p", &address.port().to_string()])
            .stdout(Stdio::null())
            .stderr(fs::File::create(log)?)
            .spawn()?;
        let server = Server { process, address };
        let begun = Instant::now();
        while TcpStream::connect(address).is_err() {
            ensure!(
                begun.elapsed() < READY_WITHIN,
                "the S3 server does not start"
            );
            std::thread::sleep(Duration::from_millis(50));
        }
        let mut stream = TcpStream::connect(address)?;
        let head = "Host: localhost\r\nContent-Length: 0\r\nConnection: close";
        write!(stream, "PUT /bucket HTTP/1.1\r\n{head}\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        ensure!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        Ok(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // It may have exited already.
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

#[test]
fn an_object_store_with_faults_keeps_backups_whole() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let at = |name: &str| scratch.path().join(name);
    let server = Server::start(&at("log"))?;
    let proxy = Proxy::new(server.address)?;
    let disk = LoopDisk::new(scratch.path(), "disk", 8 << 30)?;
    let dev = Dev::start(&disk.path().join("cluster"), 1)?;
    let quarry = |args: &[&str]| {
        let mut command = dev.quarry(args);
        command
            .env("AWS_ENDPOINT_URL", proxy.url())
            .env("AWS_ACCESS_KEY_ID", "test")
            .env("AWS_SECRET_ACCESS_KEY", "test")
            .env("AWS_REGION", "us-east-1");
        command
    };
    let target = "s3://bucket/backups/one";
    ok(&mut quarry(&["backup", "init", target]))?;
    let faults = [Fault::Slow, Fault::CutOff, Fault::Unavailable];
    for (seed, fault) in (1..).zip(faults) {
        let tree = at(&format!("{fault:?}"));
        make(&tree, seed, Scale::Small)?;
        dev.ok(["put", "-r", utf8(&tree)?, "/"])?;
        proxy.set(fault);
        let directory = format!("/{fault:?}");
        let id = ok(&mut quarry(&["backup", "create", &directory, target]))?.stdout;
        let back = at(&format!("{fault:?} back"));
        let backup = format!("{target}:{}", std::str::from_utf8(&id)?.trim());
        ok(&mut quarry(&["backup", "restore", &backup, utf8(&back)?]))?;
        let broken = proxy.set(Fault::None);
        ensure!(
            broken > 1,
            "{fault:?}: {broken} requests were broken: nothing was tested"
        );
        assert_same(&tree, &back)?;
    }
    proxy.set(Fault::Forbidden);
    let refused = quarry(&["backup", "list", target]).output()?;
    let said = String::from_utf8_lossy(&refused.stderr);
    ensure!(
        refused.status.code() == Some(1) && said.contains("403"),
        "{said}"
    );
    proxy.set(Fault::None);
    let backups = json(&mut quarry(&["backup", "list", "--json", target]))?;
    ensure!(
        backups.as_array().is_some_and(|all| all.len() == 3),
        "{backups}"
    );
    ok(&mut quarry(&["backup", "verify", "--deep", target]))?;
    ok(&mut quarry(&[
        "backup", "prune", "--keep", "1h", "--now", target,
    ]))?;
    ok(&mut quarry(&["backup", "verify", "--deep", target])).map(drop)
}
