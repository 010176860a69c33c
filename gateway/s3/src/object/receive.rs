//! Writes the body of an object or a part to the dataservers, in blocks that hold reserved memory until they are durable.
//!
//! While memory is short, a slow client's data is written a piece at a time, so it holds neither memory nor a stream.

use super::body::Upload;
use super::digest::Digest;
use super::hashing::Hashing;
use crate::context::Context;
use crate::error::from_cluster;
use crate::memory::{BLOCK_LEN, BLOCK_TIME, Memory, PIECE_LEN, Reservation};
use bytes::{Bytes, BytesMut};
use quarry_client::{ObjectWriter, StagedObject};
use quarry_common::ids::Uid;
use quarry_common::wire::meta::object::ObjectPath;
use s3s::S3Result;
use std::time::Instant;
use tokio::time::timeout;

struct Receiver<'a> {
    upload: Upload,
    writer: ObjectWriter,
    memory: &'a Memory,
    user: Uid,
    /// Whether the client has kept up. A new one must first show that if memory is short.
    is_fast: bool,
}

impl Receiver<'_> {
    async fn drain(&mut self) -> S3Result<()> {
        self.writer.drain().await.map_err(from_cluster)
    }

    async fn reserve(&mut self, len: usize) -> S3Result<Option<Reservation>> {
        if let Some(reservation) = self.memory.try_reserve(len) {
            return Ok(Some(reservation));
        }
        self.drain().await?;
        Ok(self.memory.reserve(self.user, len).await)
    }

    /// Receives a block, or less from a slow client.
    async fn next(&mut self) -> S3Result<Bytes> {
        let len = self.upload.left().min(BLOCK_LEN as u64) as usize;
        let mut block = BytesMut::new();
        if !self.is_fast && self.memory.is_short() {
            self.drain().await?;
            let started = Instant::now();
            self.upload.fill(&mut block, len.min(PIECE_LEN)).await?;
            if self.upload.has_ended() || started.elapsed() > BLOCK_TIME {
                return Ok(block.freeze());
            }
        }
        let reservation = self.reserve(len).await?;
        self.is_fast = loop {
            match timeout(BLOCK_TIME, self.upload.fill(&mut block, len)).await {
                Ok(filled) => break filled.map(|()| true)?,
                Err(_) if self.memory.is_short() => break false,
                Err(_) => {}
            }
        };
        Ok(match reservation {
            Some(reservation) => reservation.attach(block.freeze()),
            None => block.freeze(),
        })
    }
}

/// Makes the body for the object at `path` durable and verifies it. Receiving, hashing and writing overlap.
pub(crate) async fn receive(
    context: &Context,
    path: &ObjectPath,
    upload: Upload,
) -> S3Result<(StagedObject, Digest)> {
    let mut hashing = Hashing::new(upload.algorithm);
    let writer = context.client.object_writer(path).await;
    let mut receiver = Receiver {
        upload,
        writer,
        memory: &context.gateway.memory,
        user: context.user.uid,
        is_fast: false,
    };
    if let Some(exchange) = &context.exchange {
        exchange.release_turn();
    }
    while !receiver.upload.has_ended() {
        let block = receiver.next().await?;
        if !block.is_empty() {
            hashing = hashing.update(block.clone()).await?;
            receiver.writer.write(block).await.map_err(from_cluster)?;
        }
    }
    if let Some(exchange) = &context.exchange {
        exchange.take_turn(&context.gateway).await?;
    }
    let pending = receiver.writer.finish().await.map_err(from_cluster)?;
    let digest = hashing.finish().await?;
    receiver.upload.verify(&digest)?;
    Ok((pending, digest))
}
