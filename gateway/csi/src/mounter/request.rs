//! The protocol between a node's plugin and its mounter, which may be of different releases.
//!
//! A connection carries one [`MountRequest`] and its result, both as JSON.

use crate::error::{Failure, Result};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tonic::Code;

const MESSAGE_LEN_MAX: u64 = 64 << 10;

#[derive(Serialize, Deserialize)]
pub struct MountRequest {
    pub subdir: Vec<u8>,
    pub place: PathBuf,
    pub options: Vec<String>,
}

pub async fn send(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(&serde_json::to_vec(message)?).await?;
    stream.shutdown().await
}

pub async fn receive<T: serde::de::DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut bytes = Vec::new();
    stream.take(MESSAGE_LEN_MAX).read_to_end(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}

impl MountRequest {
    /// Returns when the mount is ready.
    pub async fn send(&self, mounter: &Path) -> Result<()> {
        let exchange = async {
            let mut stream = UnixStream::connect(mounter).await?;
            send(&mut stream, self).await?;
            receive::<std::result::Result<(), String>>(&mut stream).await
        };
        match exchange.await {
            Ok(result) => result.map_err(|text| Failure(Code::Internal, text)),
            Err(error) => Err(Failure(
                Code::Unavailable,
                format!(
                    "the mounter at {} does not answer: {error}",
                    mounter.display()
                ),
            )),
        }
    }
}
