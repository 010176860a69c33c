//! The gateways and mounts. `tests/thrasher/interfaces.py` has the same addresses and paths.

use crate::admin;
use crate::shape::USERS;
use anyhow::Result;
use quarry_tests::cluster::start_and_wait;
use quarry_tests::drill::Drill;
use quarry_tests::mounts::Mount;
use std::process::Child;

/// The processes, which are killed when this is dropped.
#[derive(Default)]
pub struct Frontends {
    gateways: Vec<Child>,
    mounts: Vec<Mount>,
}

impl Frontends {
    pub fn start(drill: &Drill) -> Result<Frontends> {
        let command = |name: &str, user: &str, words: &str| {
            let mut command = admin::command(drill, user, words);
            command
                .env("QUARRY_LOG", "info")
                .stderr(admin::log(drill, name)?);
            anyhow::Ok(command)
        };
        let hdfs = "gateway hdfs --listen 127.0.0.1:8020 --simple 127.0.0.0/8 --simple-user cleo";
        let mut gateways = vec![
            command("s3", "gateway", "gateway s3 --listen 127.0.0.1:9000")?,
            command("hdfs", "gateway", hdfs)?,
        ];
        for (user, _) in USERS {
            gateways.push(command(
                "nbd",
                user,
                &format!("gateway nbd --listen unix:{user}.sock"),
            )?);
        }
        let mut started = Frontends::default();
        for gateway in &mut gateways {
            started.gateways.push(start_and_wait(gateway)?);
        }
        for (name, option) in [("mount", "nowriteback"), ("writeback", "writeback")] {
            let mount = command(name, "root", &format!("mount --allow-other -o {option}"))?;
            started
                .mounts
                .push(Mount::new(mount, &drill.local().join(name))?);
        }
        Ok(started)
    }
}

impl Drop for Frontends {
    fn drop(&mut self) {
        // A process may have died by itself.
        for mount in self.mounts.drain(..) {
            mount.kill().ok();
        }
        for gateway in &mut self.gateways {
            gateway.kill().ok();
            gateway.wait().ok();
        }
    }
}
