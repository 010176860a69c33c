//! `quarry volume`.

use super::{chunks, code_of, contents};
use anyhow::{Result, ensure};
use bytes::Bytes;
use quarry_client::{Client, VolumeAccess};
use quarry_common::Code;
use quarry_tests::cluster::Dev;
use serde_json::{Value, json};

fn volume(dev: &Dev, line: &str) -> Result<Value> {
    let output = dev.ok(["--json", "volume"].into_iter().chain(line.split(' ')))?;
    Ok(serde_json::from_slice(&output.stdout)?)
}

fn refused(dev: &Dev, line: &str, reason: &str) -> Result<()> {
    let said = dev.refused(["volume"].into_iter().chain(line.split(' ')))?;
    ensure!(said.contains(reason), "volume {line}: {said}");
    Ok(())
}

pub async fn manage_volumes(dev: &Dev, client: &Client) -> Result<()> {
    let created = volume(dev, "create /vm/disk --size 1M")?;
    ensure!(created["size"] == 1 << 20 && created["stored"] == 0);
    refused(dev, "create /vm/disk --size 2M", "already exists")?;
    refused(dev, "create /vm/none --size 0", "invalid size")?;

    let disk = client.open_volume(b"/vm/disk", VolumeAccess::Write).await?;
    disk.write(0, Bytes::from(vec![1; 8_192])).await?;
    disk.flush().await?;
    let then = contents(client, "/vm/disk").await?;
    volume(dev, "snapshot /vm/disk monday")?;
    ensure!(chunks(client, "/vm/disk@monday").await? == chunks(client, "/vm/disk").await?);
    disk.write(0, Bytes::from(vec![2; 8_192])).await?;
    disk.flush().await?;
    refused(dev, "resize /vm/disk --size 2M", "in use")?;
    refused(dev, "remove /vm/disk", "in use")?;
    client.create(b"/vm/plain", 0o644, true).await?;
    let listed = volume(dev, "list /vm")?;
    let expected = json!([
        {"path": "/vm/disk", "size": 1 << 20, "stored": 8_192, "read_only": false, "in_use": true},
        {"path": "/vm/disk@monday", "size": 1 << 20, "stored": 8_192, "read_only": true, "in_use": false},
    ]);
    ensure!(listed == expected, "{listed}");
    disk.close().await?;

    let frozen = client.open_volume(b"/vm/disk@monday", VolumeAccess::Write);
    ensure!(code_of(frozen.await) == Some(Code::ReadOnly));
    ensure!(volume(dev, "resize /vm/disk --size +1M")?["size"] == 2 << 20);
    refused(dev, "resize /vm/disk --size 4K", "--shrink")?;
    volume(dev, "resize /vm/disk --size 4K --shrink")?;
    client.take_snapshot(b"/vm", b"all").await?;
    refused(dev, "remove /vm/plain", "quarry rm")?;
    volume(dev, "clone /vm/disk@monday /copies/a")?;
    volume(dev, "remove /vm/disk /vm/disk@monday")?;
    volume(dev, "clone /vm/.snapshot/all/disk /copies/b")?;
    ensure!(volume(dev, "list /vm")? == json!([]));
    ensure!(contents(client, "/copies/a").await? == then);
    ensure!(contents(client, "/copies/b").await? == [2; 4_096]);
    Ok(())
}
