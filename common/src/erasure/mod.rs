//! Erasure coding of chunks: the layout of fragments, the encoder, and the reader that decodes around missing ones.
//!
//! A chunk is cut into *cells* of 64 KiB, which go to the k data fragments in turn. One cell of each fragment forms a
//! *stripe*, and the m parity cells of a stripe are computed from its data cells. Each fragment ends with a
//! [`Trailer`] that holds the chunk's original checksums:
//!
//! ```text
//! 2+2          stripe 0   stripe 1
//! fragment 0   block 0    block 2          trailer
//! fragment 1   block 1    block 3, zeros   trailer
//! fragment 2   parity     parity           trailer
//! fragment 3   parity     parity           trailer
//! ```
//!
//! Nothing here does IO. Clients, dataservers and repair all read through a [`FragmentSource`].

mod code;
mod encode;
mod read;
mod scheme;
mod source;
#[cfg(test)]
mod tests;
mod trailer;
mod verify;
mod window;

pub use encode::{Encoded, Fragment, encode};
pub use read::{read, read_trailer, rebuild};
pub use scheme::{CELL_LEN, FragmentIndex, Scheme};
pub use source::{Fetched, FragmentSource};
pub use trailer::Trailer;
pub use verify::verify;
