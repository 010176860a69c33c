//! Clients that fetch the cluster map on demand.

use super::*;
use quarry_common::map::diff::CHUNKS_MAX;

/// Gives each group `factor` children.
fn split(fake: &Fake, factor: u32) {
    let map = &mut fake.state().map;
    map.epoch = map.epoch.next();
    map.topology.changed_at = map.epoch;
    map.topology.pools.get_mut(&fake::POOL).unwrap().pg_count *= factor;
    let rows = map.rows.get_mut(&fake::POOL).unwrap();
    rows.iter_mut().for_each(|row| row.changed_at = map.epoch);
    *rows = vec![rows.clone(); factor as usize].concat();
}

/// A cluster with 2,048 groups, and a client of it.
async fn large() -> (Fake, Client) {
    let fake = Fake::new(9);
    fake.state().map_rows_sent = Some(0);
    split(&fake, 32);
    let client = on_demand(&fake).await;
    (fake, client)
}

async fn on_demand(fake: &Fake) -> Client {
    let transport = Arc::new(fake.clone());
    let client = Client::connect_on_demand_over(transport, fake.file(), Options::default());
    client.await.unwrap()
}

#[tokio::test]
async fn a_small_file_costs_one_row_also_after_a_split() {
    let (fake, writer) = large().await;
    writer.stat(b"/").await.unwrap();
    assert_eq!(fake.state().map_rows_sent, Some(0));
    assert!(writer.map().topology.disks.is_empty());
    publish(&writer, b"/file", &content(50_000)).await.unwrap();
    let reader = on_demand(&fake).await;
    for rows in [2, 3] {
        assert!(read(&reader, b"/file").await.unwrap() == content(50_000));
        assert_eq!(fake.state().map_rows_sent, Some(rows));
        assert_eq!(reader.map().topology.disks.len(), 3);
        split(&fake, 2);
        reader.update_map().await.unwrap();
    }
    let whole = reader.refresh_map().await.unwrap();
    assert!(*whole == fake.state().map);
    assert!(fake.client().await.map() == whole);
}

#[tokio::test]
async fn a_client_that_uses_many_chunks_fetches_all_rows_once() {
    let (fake, client) = large().await;
    let bytes = content(20_000);
    for _ in 0..2 * CHUNKS_MAX {
        publish(&client, b"/file", &bytes).await.unwrap();
    }
    assert_eq!(fake.state().map_rows_sent, Some(CHUNKS_MAX + 2_048));
}

#[tokio::test]
async fn a_client_fetches_the_whole_map_after_a_rollback_of_the_leader() {
    let (fake, client) = large().await;
    fake.state().map_rows_sent = None;
    publish(&client, b"/file", &content(50_000)).await.unwrap();
    assert!(*client.map() == fake.state().map);
}
