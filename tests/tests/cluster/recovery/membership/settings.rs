//! A restore keeps the metaserver's settings.

use super::create;
use anyhow::{Result, ensure};
use quarry_tests::processes::Processes;
use std::fs;
use toml::Table;

#[test]
fn a_restore_from_a_survivor_or_a_checkpoint_keeps_the_settings() -> Result<()> {
    let mut cluster = create(1)?;
    let free = Processes::free_addresses(3)?;
    let added = format!(
        "metrics_listen = '{}'\ndashboard_listen = '{}'\ndashboard_url = 'https://localhost/'\naudit_log = 'audit.log'\n\
         audit_log_keep = 3\ncache_mib = 17\nelection_timeout_ms = 900\ncommit_protocol = 'two-phase'\n",
        free[0], free[1]
    );
    let config = cluster.path("metaserver-1/metaserver.toml");
    fs::write(&config, fs::read_to_string(&config)? + &added)?;
    let mut expected: Table = added.parse()?;
    expected.insert(
        "audit_log".into(),
        cluster.path("metaserver-1/audit.log").into(),
    );
    cluster.start_metaservers()?;
    cluster.wait_until_all_vote()?;
    let checkpoints = cluster.path("checkpoints");
    cluster.run(&format!("metaserver checkpoint {checkpoints}"))?;
    cluster.kill("metaserver-1")?;

    for (source, name) in [(&config, "metaserver-a"), (&checkpoints, "metaserver-b")] {
        let out = cluster.path(name);
        let said = cluster.run(&format!("metaserver restore {source} --out {out}"))?;
        let found: Table = fs::read_to_string(format!("{out}/metaserver.toml"))?.parse()?;
        for (key, value) in &expected {
            ensure!(found.get(key) == Some(value), "{key}: {said}{found}");
        }
    }
    let out = cluster.path("metaserver-c");
    let said = cluster.run(&format!(
        "metaserver restore {checkpoints} --out {out} --address {}",
        free[2]
    ))?;
    ensure!(said.contains("left out     dashboard_url"), "{said}");

    cluster.start("metaserver-b")?;
    cluster.run("mkdir /after")?;
    quarry_tests::run::wait_until("the audit log continues", || {
        Ok(fs::read_to_string(cluster.path("metaserver-1/audit.log"))?.contains("/after"))
    })
}
