//! Scripted elections, checked like any other history.

use crate::cluster::Shape;
use crate::namespace::Workload;
use crate::namespace::faults::{depose, roles, separate};
use crate::namespace::workload::Job;
use crate::world::{eventually, scripted};
use quarry_common::ids::{InodeId, ShardId};
use quarry_simulator::Crash;
use std::time::Duration;

#[test]
fn a_new_leader_has_every_change_and_the_old_one_answers_no_read() {
    scripted(Shape::default(), async |world| {
        let workload = Box::pin(Workload::prepare(&world)).await;
        for _ in 0..6 {
            depose(InodeId::ROOT, &workload.workers[1], &workload.workers[2]).await;
            eventually(Duration::from_secs(60), || world.cluster.check_health()).await;
        }
        Box::pin(workload.check()).await;
    });
}

#[test]
fn a_member_that_lost_its_disk_elects_no_leader_that_lacks_a_change() {
    scripted(Shape::default(), async |world| {
        let workload = Box::pin(Workload::prepare(&world)).await;
        let (leader, followers) = roles(&world, ShardId::FIRST).await.unwrap();
        let (worker, outage) = (&workload.workers[1], Duration::from_secs(15));
        separate(leader.host, &followers[..1], outage);
        worker.run(Job::SetOwner(InodeId::ROOT)).await;
        separate(leader.host, &followers, outage);
        followers[1].host.crash(Crash::Kill);
        std::fs::rename(followers[1].dir(), followers[1].host.disk().join("lost")).unwrap();
        world.cluster.boot(followers[1]);
        worker.run(Job::ReadOwner(InodeId::ROOT)).await;
        eventually(Duration::from_secs(60), || world.cluster.check_health()).await;
        Box::pin(workload.check()).await;
    });
}
