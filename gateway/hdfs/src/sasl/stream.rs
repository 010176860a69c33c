//! Byte streams through a security layer.

use super::{Layer, Transform, rejected};
use bytes::{BufMut, Bytes, BytesMut};
use std::io;
use tokio::io::{AsyncBufRead, AsyncRead, AsyncWrite, BufReader};
use tokio_util::codec::{Decoder, Encoder, FramedRead, FramedWrite};
use tokio_util::io::{SinkWriter, StreamReader};

/// Both directions of a connection. The writer may buffer, so each message needs a flush.
pub(crate) struct Streams {
    pub reader: Box<dyn AsyncBufRead + Send + Sync + Unpin>,
    pub writer: Box<dyn AsyncWrite + Send + Sync + Unpin>,
}

impl Streams {
    pub fn new(
        (reader, writer): (
            impl AsyncRead + Send + Sync + Unpin + 'static,
            impl AsyncWrite + Send + Sync + Unpin + 'static,
        ),
    ) -> Streams {
        Streams {
            reader: Box::new(BufReader::new(reader)),
            writer: Box::new(writer),
        }
    }

    /// Passes all further bytes through these codecs.
    pub fn add_codecs<D, E>(&mut self, decoder: D, encoder: E)
    where
        D: Decoder<Item = Bytes, Error = io::Error> + Send + Sync + 'static,
        E: for<'a> Encoder<&'a [u8], Error = io::Error> + Send + Sync + 'static,
    {
        let reader = std::mem::replace(&mut self.reader, Box::new(tokio::io::empty()));
        let writer = std::mem::replace(&mut self.writer, Box::new(tokio::io::sink()));
        self.reader = Box::new(StreamReader::new(FramedRead::new(reader, decoder)));
        self.writer = Box::new(SinkWriter::new(FramedWrite::new(writer, encoder)));
    }

    /// Sends each further write as one wrapped message after its length, and accepts such messages of up to `len_max` bytes.
    pub fn add_layer(&mut self, Layer { wrap, unwrap }: Layer, len_max: usize) {
        self.add_codecs(Unwrapper { unwrap, len_max }, Wrapper(wrap));
    }
}

struct Wrapper(Transform);

impl Encoder<&[u8]> for Wrapper {
    type Error = io::Error;

    fn encode(&mut self, message: &[u8], out: &mut BytesMut) -> io::Result<()> {
        let wrapped = (self.0)(message)?;
        out.put_u32(wrapped.len() as u32);
        out.extend_from_slice(&wrapped);
        Ok(())
    }
}

struct Unwrapper {
    unwrap: Transform,
    len_max: usize,
}

impl Decoder for Unwrapper {
    type Item = Bytes;
    type Error = io::Error;

    fn decode(&mut self, input: &mut BytesMut) -> io::Result<Option<Bytes>> {
        match input
            .first_chunk()
            .map(|len| u32::from_be_bytes(*len) as usize)
        {
            Some(len) if len > self.len_max => Err(rejected(format!(
                "a protected message of {len} bytes exceeds the limit of {}",
                self.len_max
            ))),
            Some(len) if input.len() >= 4 + len => {
                Ok(Some((self.unwrap)(&input.split_to(4 + len)[4..])?.into()))
            }
            _ => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn messages_survive_any_segmentation(messages: Vec<Vec<u8>>, step in 1..50_usize) {
            let copy = || -> Transform { Box::new(|bytes| Ok(bytes.to_vec())) };
            let (mut sent, mut input, mut received) = (BytesMut::new(), BytesMut::new(), Vec::new());
            for message in &messages {
                Wrapper(copy()).encode(message, &mut sent).unwrap();
            }
            let mut decoder = Unwrapper { unwrap: copy(), len_max: 255 };
            for piece in sent.chunks(step) {
                input.extend_from_slice(piece);
                received.extend(std::iter::from_fn(|| decoder.decode(&mut input).unwrap()));
            }
            prop_assert_eq!(received, messages);
            prop_assert!(decoder.decode(&mut BytesMut::from(&[0, 0, 1, 0][..])).is_err());
        }
    }
}
