//! A restore keeps the metaserver's settings.

use super::Site;
use anyhow::{Result, ensure};
use quarry_tests::processes::Processes;
use std::fs;
use toml::Table;

#[test]
fn a_restore_from_a_survivor_or_a_checkpoint_keeps_the_settings() -> Result<()> {
    let mut site = Site::new(1)?;
    let free = Processes::free_addresses(3)?;
    let added = format!(
        "metrics_listen = '{}'\ndashboard_listen = '{}'\ndashboard_url = 'https://localhost/'\naudit_log = 'audit.log'\n\
         audit_log_keep = 3\ncache_mib = 17\nelection_timeout_ms = 900\ncommit_protocol = 'two-phase'\n",
        free[0], free[1]
    );
    let config = site.path("metaserver-1/metaserver.toml");
    fs::write(&config, fs::read_to_string(&config)? + &added)?;
    let mut expected: Table = added.parse()?;
    expected.insert(
        "audit_log".into(),
        site.path("metaserver-1/audit.log").into(),
    );
    site.start_metaservers()?;
    let checkpoints = site.path("checkpoints");
    site.ok(&format!("metaserver checkpoint {checkpoints}"))?;
    site.cluster.kill("metaserver-1")?;

    for (source, name) in [(&config, "metaserver-a"), (&checkpoints, "metaserver-b")] {
        let out = site.path(name);
        let said = site.ok(&format!("metaserver restore {source} --out {out}"))?;
        let found: Table = fs::read_to_string(format!("{out}/metaserver.toml"))?.parse()?;
        for (key, value) in &expected {
            ensure!(found.get(key) == Some(value), "{key}: {said}{found}");
        }
    }
    let out = site.path("metaserver-c");
    let said = site.ok(&format!(
        "metaserver restore {checkpoints} --out {out} --address {}",
        free[2]
    ))?;
    ensure!(said.contains("left out     dashboard_url"), "{said}");

    site.cluster.start("metaserver-b")?;
    site.ok("mkdir /after")?;
    quarry_tests::run::wait_until("the audit log continues", || {
        Ok(fs::read_to_string(site.path("metaserver-1/audit.log"))?.contains("/after"))
    })
}
