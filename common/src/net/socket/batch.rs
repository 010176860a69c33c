//! Joins quinn's transmits into larger ones for segmentation offload (GSO). No IO.
//!
//! quinn passes at most ten datagrams to the kernel at once, where the kernel takes 64 KiB. Every send costs a pass
//! through the network stack, and at the receiver a wake-up and an acknowledgement.

use quinn::udp::{EcnCodepoint, Transmit};
use std::io;
use std::net::{IpAddr, SocketAddr};

/// The limit on one send. With its headers it stays below the 64 KiB that network devices segment.
pub(in crate::net) const BATCH_LEN_MAX: usize = 63 << 10;

/// The datagrams in one of quinn's transmits: as many jumbo frames as fit into one send.
pub(in crate::net) const TRANSMIT_SEGMENTS: usize = 7;

/// The kernel's limit on the datagrams of one send.
const SEGMENTS_MAX: usize = 64;

/// The properties that all datagrams of a send share.
#[derive(Clone, Copy)]
struct Envelope {
    destination: SocketAddr,
    ecn: Option<EcnCodepoint>,
    source: Option<IpAddr>,
    /// The length of every datagram but the last, which may be shorter.
    segment_len: usize,
}

/// Datagrams that are held back to be sent together with later ones that have the same envelope.
#[derive(Default)]
pub(super) struct Batch {
    /// `None` while the batch is empty.
    envelope: Option<Envelope>,
    bytes: Vec<u8>,
}

impl Batch {
    /// Adds a transmit, or passes it to `send`. The order of datagrams is kept.
    ///
    /// # Errors
    /// The errors of `send`. The transmit was not taken, and nothing is lost.
    pub(super) fn push(
        &mut self,
        transmit: &Transmit<'_>,
        mut send: impl FnMut(&Transmit<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        if !self.is_continued_by(transmit) {
            self.flush(&mut send)?;
            // Copying pays only if more is likely to follow, and fits.
            let len = transmit.contents.len();
            let is_start =
                |each: &usize| len == each * TRANSMIT_SEGMENTS && 2 * len <= BATCH_LEN_MAX;
            let Some(segment_len) = transmit.segment_size.filter(is_start) else {
                return send(transmit);
            };
            self.envelope = Some(Envelope {
                destination: transmit.destination,
                ecn: transmit.ecn,
                source: transmit.src_ip,
                segment_len,
            });
        }
        self.bytes.extend_from_slice(transmit.contents);
        Ok(())
    }

    /// Passes the waiting datagrams to `send`.
    ///
    /// # Errors
    /// The errors of `send`. The datagrams stay in the batch.
    pub(super) fn flush(
        &mut self,
        send: impl FnOnce(&Transmit<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        if let Some(envelope) = self.envelope {
            send(&Transmit {
                destination: envelope.destination,
                ecn: envelope.ecn,
                contents: &self.bytes,
                segment_size: Some(envelope.segment_len),
                src_ip: envelope.source,
            })?;
            self.envelope = None;
            self.bytes.clear();
        }
        Ok(())
    }

    fn is_continued_by(&self, transmit: &Transmit<'_>) -> bool {
        let Some(envelope) = self.envelope else {
            return false;
        };
        let segment_len = envelope.segment_len;
        let len = transmit.contents.len();
        let has_same_segments = match transmit.segment_size {
            Some(other) => other == segment_len,
            None => len <= segment_len,
        };
        has_same_segments
            && (transmit.destination, transmit.ecn, transmit.src_ip)
                == (envelope.destination, envelope.ecn, envelope.source)
            && self.bytes.len().is_multiple_of(segment_len)
            && self.bytes.len() + len <= BATCH_LEN_MAX.min(SEGMENTS_MAX * segment_len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn transmit(port: u16, contents: &[u8], segment_len: usize) -> Transmit<'_> {
        Transmit {
            destination: ([127, 0, 0, 1], port).into(),
            ecn: None,
            contents,
            segment_size: (contents.len() > segment_len).then_some(segment_len),
            src_ip: None,
        }
    }

    /// The datagrams into which the kernel cuts a transmit.
    fn datagrams(transmit: &Transmit<'_>) -> Vec<(u16, Vec<u8>)> {
        let len = transmit.segment_size.unwrap_or(transmit.contents.len());
        let datagram = |bytes: &[u8]| (transmit.destination.port(), bytes.to_vec());
        transmit.contents.chunks(len).map(datagram).collect()
    }

    #[test]
    fn a_stream_of_ethernet_frames_is_sent_42_at_a_time() {
        let (mut batch, mut sends) = (Batch::default(), Vec::new());
        let mut send = |sent: &Transmit<'_>| {
            sends.push(datagrams(sent).len());
            Ok(())
        };
        let contents = [0; 1_452 * TRANSMIT_SEGMENTS];
        for _ in 0..13 {
            batch
                .push(&transmit(1, &contents, 1_452), &mut send)
                .unwrap();
        }
        batch.flush(&mut send).unwrap();
        assert_eq!(sends, [42, 42, 7]);
    }

    proptest! {
        #[test]
        fn every_datagram_is_sent_once_and_in_order_even_if_the_socket_is_full(
            transmits in prop::collection::vec(
                (
                    prop_oneof![9 => Just(1u16), 1 => Just(2)],
                    prop_oneof![9 => Just(1_452usize), 1 => Just(100), 1 => Just(8_952)],
                    prop_oneof![3 => Just(TRANSMIT_SEGMENTS), 1 => 1..=TRANSMIT_SEGMENTS],
                    prop_oneof![9 => Just(0usize), 1 => 0..100usize],
                ),
                0..40,
            ),
            refusals in prop::collection::vec(any::<bool>(), 0..40),
        ) {
            let (mut expected, mut sent) = (Vec::new(), Vec::new());
            let mut refusals = refusals.into_iter();
            let mut send = |transmit: &Transmit<'_>| {
                if refusals.next() == Some(true) {
                    return Err(io::Error::from(io::ErrorKind::WouldBlock));
                }
                let datagrams = datagrams(transmit);
                assert!(transmit.contents.len() <= BATCH_LEN_MAX && datagrams.len() <= SEGMENTS_MAX);
                sent.extend(datagrams);
                Ok(())
            };
            let mut batch = Batch::default();
            for (number, (port, segment_len, count, short_by)) in transmits.into_iter().enumerate() {
                let contents = vec![number as u8; segment_len * count - short_by];
                let transmit = transmit(port, &contents, segment_len);
                expected.extend(datagrams(&transmit));
                while batch.push(&transmit, &mut send).is_err() {}
            }
            while batch.flush(&mut send).is_err() {}
            prop_assert!(sent == expected);
        }
    }
}
