//! Commands and programs renew their user's certificate.

use super::*;
use quarry_client::Client;
use quarry_common::identity::{Authority, USER_VALID};
use quarry_tests::run::tool;
use std::os::unix::fs::{MetadataExt, chown, symlink};

/// The admin's client file with a certificate that has `left` of its year left.
fn aged(cluster: &Cluster, left: Duration) -> Result<ClientFile> {
    let authority = Authority::load(&cluster.at("cluster/metaserver-1/authority.pem"))?;
    let mut file = ClientFile::load(&cluster.processes.client_file())?;
    let issued = SystemTime::now() + left - USER_VALID;
    let identity = authority.issue(file.identity()?.name(), USER_VALID, issued)?;
    file.identity = identity.to_pem().to_owned();
    Ok(file)
}

#[test]
fn commands_renew_their_client_file_in_place_or_warn_that_they_cannot() -> Result<()> {
    let cluster = Cluster::start(1)?;
    let (old, path) = (aged(&cluster, 20 * DAY)?, cluster.at("real.toml"));
    old.save(&path)?;
    fs::write(&path, format!("# a comment\n{}", old.to_toml()))?;
    chown(&path, Some(1234), Some(1234))?;
    symlink("real.toml", cluster.at("link.toml"))?;

    // A mount point cannot be replaced, not even by root.
    tool("mount", [Path::new("--bind"), &path, &path])?;
    let output = ok(&mut cluster.quarry("--cluster link.toml status"));
    tool("umount", [&path])?;
    let output = output?;
    let (status, log) = (
        String::from_utf8(output.stdout)?,
        String::from_utf8(output.stderr)?,
    );
    ensure!(log.matches("in memory only").count() == 1, "{log}");
    ensure!(
        status.contains("your certificate expires in 19 days"),
        "{status}"
    );

    let commands = [(); 4].map(|()| cluster.quarry("--cluster link.toml status"));
    let running = commands.map(|mut command| std::thread::spawn(move || ok(&mut command)));
    for command in running {
        let output = command.join().expect("it returns errors")?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(!text.contains("certificate"), "{text}");
    }
    let new = of_client(&path)?;
    ensure!(new.hash == old.identity()?.hash() && SystemTime::now() < new.renew_at());
    ensure!(fs::read_to_string(&path)?.starts_with("# a comment\n"));
    ensure!(cluster.at("link.toml").is_symlink() && path.metadata()?.uid() == 1234);
    Ok(())
}

#[test]
fn a_program_reconnects_with_a_client_file_that_was_renewed_in_memory() -> Result<()> {
    let cluster = Cluster::start(1)?;
    let file = aged(&cluster, Duration::from_secs(8))?;
    let first = file.identity()?;
    let runtime = tokio::runtime::Runtime::new()?;
    let client = runtime.block_on(Client::connect(file))?;
    wait_until("the first certificate has expired", || {
        Ok(first.check_valid(SystemTime::now()).is_err())
    })?;
    let again = runtime.block_on(Client::connect(client.file().clone()))?;
    runtime.block_on(again.stat(b"/data"))?;
    Ok(client
        .renewed_file()
        .identity()?
        .check_valid(SystemTime::now() + 300 * DAY)?)
}
