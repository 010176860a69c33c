//! Answers the requests of clients and metaservers to a hollow dataserver. Writes are signed, and their data is dropped.

use super::world::World;
use bytes::Bytes;
use quarry_common::ids::DiskId;
use quarry_common::limits::REQUESTS_IN_FLIGHT_MAX;
use quarry_common::net::{self, Connection, Endpoint, StreamType};
use quarry_common::task::Stop;
use quarry_common::token::MemberMac;
use quarry_common::token::receipt::Durable;
use quarry_common::wire::data::batch::{Batch, BatchReply};
use quarry_common::wire::data::{DataReply, DataRequest};
use quarry_common::{Code, Error, Result, codec};
use quarry_dataserver::node::membership::check_epoch;
use std::sync::Arc;

pub async fn accept(world: Arc<World>, endpoint: Endpoint, tasks: Stop) {
    while let Some(connection) = endpoint.accept().await {
        tasks.spawn_cancellable(
            "connection",
            streams(Arc::clone(&world), connection, tasks.clone()),
        );
    }
}

async fn streams(world: Arc<World>, connection: Connection, tasks: Stop) {
    while let Ok((kind, send, recv)) = connection.accept().await {
        if kind != StreamType::DataRequests {
            net::refuse_stream(send, recv);
            continue;
        }
        let world = Arc::clone(&world);
        let handler = move |payload: Bytes| {
            let world = Arc::clone(&world);
            async move { Bytes::from(codec::encode(&answer(&world, &payload).await)) }
        };
        tasks.spawn_cancellable("requests", async move {
            if let Err(error) = net::serve(send, recv, REQUESTS_IN_FLIGHT_MAX, handler).await {
                tracing::debug!("a request stream ended: {error}");
            }
        });
    }
}

async fn answer(world: &World, payload: &[u8]) -> Result<DataReply> {
    match codec::decode("a request", payload)? {
        DataRequest::Ping => Ok(DataReply::Pong),
        DataRequest::WriteSmall { target, data, crc } => {
            let (pool, chunk, epoch, len) = (
                target.pool,
                target.chunk,
                target.pg_epoch,
                data.len() as u32,
            );
            let (view, mut macs) = (world.view_of(epoch).await, Vec::new());
            for disk in view.map.locate(pool, chunk)?.1.chain() {
                macs.push(
                    write(
                        world,
                        disk,
                        Durable {
                            pool,
                            chunk,
                            epoch,
                            len,
                            crc,
                        },
                    )
                    .await?,
                );
            }
            Ok(DataReply::Written { macs })
        }
        DataRequest::Batch(Batch::Write { disk, chunks }) => {
            let mut macs = Vec::new();
            for new in chunks {
                let durable = Durable {
                    pool: new.pool,
                    chunk: new.chunk,
                    epoch: new.pg_epoch,
                    len: new.data.len() as u32,
                    crc: new.crc,
                };
                macs.push(write(world, disk, durable).await);
            }
            Ok(DataReply::Batch(BatchReply::Written(macs)))
        }
        DataRequest::Confirm {
            disk,
            pool,
            chunk,
            epoch,
            len,
            crc,
        } => {
            let macs = vec![
                write(
                    world,
                    disk,
                    Durable {
                        pool,
                        chunk,
                        epoch,
                        len,
                        crc,
                    },
                )
                .await?,
            ];
            Ok(DataReply::Written { macs })
        }
        _ => Err(Error::new(
            Code::NotSupported,
            "a hollow dataserver has no data",
        )),
    }
}

async fn write(world: &World, disk: DiskId, durable: Durable) -> Result<MemberMac> {
    let Durable {
        pool,
        chunk,
        epoch,
        len,
        crc,
    } = durable;
    world.view_of(epoch).await;
    let keys = world.server_of(disk)?.node.membership.keys();
    let key = keys
        .receipt
        .as_ref()
        .ok_or_else(|| Error::new(Code::NoLease, "no receipt key yet"))?;
    world.store(disk, (pool, chunk), len, crc);
    // After the store, so that a backfill of a later epoch lists the chunk.
    check_epoch(world.map().locate(pool, chunk)?.1, epoch, chunk)?;
    Ok(durable.sign(key, disk))
}
