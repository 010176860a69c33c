//! The messages of the handshake: the greeting, options and their replies.

use super::{ALLOCATION_ID, Export, Extensions, PAYLOAD_LEN_MAX, message, violation};
use bytes::{Buf, BufMut};
use std::io;

/// The server's first message. Its flags are `FIXED_NEWSTYLE` and `NO_ZEROES`.
pub(crate) const GREETING: &[u8] = b"NBDMAGICIHAVEOPT\x00\x03";

/// The length of an option's header.
pub(crate) const HEADER_LEN: usize = 16;

/// The longest option. The protocol limits a name or a query to 4 KiB.
const OPTION_LEN_MAX: u32 = 64 << 10;

const OPTION_MAGIC: u64 = u64::from_be_bytes(*b"IHAVEOPT");
const REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;

const CLIENT_FIXED_NEWSTYLE: u32 = 1;
const CLIENT_NO_ZEROES: u32 = 1 << 1;

const OPT_EXPORT_NAME: u32 = 1;
const OPT_ABORT: u32 = 2;
const OPT_LIST: u32 = 3;
const OPT_STARTTLS: u32 = 5;
const OPT_INFO: u32 = 6;
const OPT_GO: u32 = 7;
const OPT_STRUCTURED_REPLY: u32 = 8;
const OPT_LIST_META_CONTEXT: u32 = 9;
const OPT_SET_META_CONTEXT: u32 = 10;

const REP_ACK: u32 = 1;
const REP_SERVER: u32 = 2;
const REP_INFO: u32 = 3;
const REP_META_CONTEXT: u32 = 4;
const REP_ERROR: u32 = 1 << 31;

const INFO_EXPORT: u16 = 0;
const INFO_BLOCK_SIZE: u16 = 3;

const FLAG_HAS_FLAGS: u16 = 1;
const FLAG_READ_ONLY: u16 = 1 << 1;
const FLAG_SEND_FLUSH: u16 = 1 << 2;
const FLAG_SEND_FUA: u16 = 1 << 3;
const FLAG_SEND_TRIM: u16 = 1 << 5;
const FLAG_SEND_WRITE_ZEROES: u16 = 1 << 6;
const FLAG_SEND_DF: u16 = 1 << 7;
const FLAG_CAN_MULTI_CONN: u16 = 1 << 8;
const FLAG_SEND_FAST_ZERO: u16 = 1 << 11;

/// The block size that clients should prefer. Any offset and length work.
const PREFERRED_BLOCK_LEN: u32 = 4_096;

/// The padding after the reply to `EXPORT_NAME`, unless the client has declined it.
const PADDING_LEN: usize = 124;

const ALLOCATION: &[u8] = b"base:allocation";

/// The client's answer to the greeting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClientFlags {
    wants_padding: bool,
}

impl ClientFlags {
    pub fn decode(flags: u32) -> io::Result<ClientFlags> {
        if flags & !(CLIENT_FIXED_NEWSTYLE | CLIENT_NO_ZEROES) != 0 {
            return Err(violation("the peer is not an NBD client"));
        }
        Ok(ClientFlags {
            wants_padding: flags & CLIENT_NO_ZEROES == 0,
        })
    }
}

/// Returns the code of an option, and the length of the data that follows.
pub(crate) fn decode_header(mut header: &[u8]) -> io::Result<(u32, usize)> {
    let magic = header.get_u64();
    let code = header.get_u32();
    let len = header.get_u32();
    if magic != OPTION_MAGIC {
        return Err(violation("an option has the wrong magic number"));
    }
    if len > OPTION_LEN_MAX {
        return Err(violation(format!("an option of {len} bytes is too long")));
    }
    Ok((code, len as usize))
}

/// An option that a client has sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ClientOption {
    /// Attaches an export. This older form of `Go` cannot be refused with a reply.
    ExportName(Vec<u8>),
    Abort,
    List,
    StartTls,
    Info(Vec<u8>),
    Go(Vec<u8>),
    StructuredReplies,
    /// Lists metadata contexts. `allocation` tells whether `base:allocation` matches a query.
    ListContexts {
        allocation: bool,
    },
    /// Selects the metadata contexts for an export.
    SetContexts {
        name: Vec<u8>,
        allocation: bool,
    },
    Unknown,
    Malformed,
}

impl ClientOption {
    pub fn decode(code: u32, mut data: &[u8]) -> ClientOption {
        let option = match code {
            OPT_EXPORT_NAME => return ClientOption::ExportName(data.to_vec()),
            OPT_ABORT => return ClientOption::Abort,
            OPT_LIST => Some(ClientOption::List),
            OPT_STARTTLS => Some(ClientOption::StartTls),
            OPT_STRUCTURED_REPLY => Some(ClientOption::StructuredReplies),
            OPT_INFO => take_info_request(&mut data).map(ClientOption::Info),
            OPT_GO => take_info_request(&mut data).map(ClientOption::Go),
            OPT_LIST_META_CONTEXT => take_queries(&mut data).map(|(_, queries)| {
                let is_match = |query: &&[u8]| *query == ALLOCATION || *query == b"base:";
                let allocation = queries.is_empty() || queries.iter().any(is_match);
                ClientOption::ListContexts { allocation }
            }),
            OPT_SET_META_CONTEXT => {
                take_queries(&mut data).map(|(name, queries)| ClientOption::SetContexts {
                    name: name.to_vec(),
                    allocation: queries.contains(&ALLOCATION),
                })
            }
            _ => return ClientOption::Unknown,
        };
        let option = option.filter(|_| data.is_empty());
        option.unwrap_or(ClientOption::Malformed)
    }
}

fn take<'a>(data: &mut &'a [u8], len: usize) -> Option<&'a [u8]> {
    let (taken, rest) = (*data).split_at_checked(len)?;
    *data = rest;
    Some(taken)
}

fn take_string<'a>(data: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = data.try_get_u32().ok()?;
    take(data, len as usize)
}

/// Returns the export's name. The kinds of information that the client asks for do not change the reply.
fn take_info_request(data: &mut &[u8]) -> Option<Vec<u8>> {
    let name = take_string(data)?;
    let count = data.try_get_u16().ok()?;
    take(data, 2 * usize::from(count))?;
    Some(name.to_vec())
}

/// Returns the export's name and the queries.
fn take_queries<'a>(data: &mut &'a [u8]) -> Option<(&'a [u8], Vec<&'a [u8]>)> {
    let name = take_string(data)?;
    let mut queries = Vec::new();
    for _ in 0..data.try_get_u32().ok()? {
        queries.push(take_string(data)?);
    }
    Some((name, queries))
}

/// Why an option is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    Unsupported = 1,
    Policy = 2,
    Invalid = 3,
    TlsRequired = 5,
    /// The export is not available.
    Unknown = 6,
}

/// Builds the replies to one option, which end with [`Replies::ack`] or [`Replies::refuse`].
#[derive(Debug)]
pub(crate) struct Replies {
    code: u32,
    bytes: Vec<u8>,
}

impl Replies {
    pub fn new(code: u32) -> Replies {
        Replies {
            code,
            bytes: Vec::new(),
        }
    }

    fn with(mut self, kind: u32, parts: &[&[u8]]) -> Replies {
        let data = parts.concat();
        self.bytes.put_u64(REPLY_MAGIC);
        self.bytes.put_u32(self.code);
        self.bytes.put_u32(kind);
        self.bytes.put_u32(data.len() as u32);
        self.bytes.put_slice(&data);
        self
    }

    /// Adds the name of an export to a list.
    pub fn name(self, name: &[u8]) -> Replies {
        self.with(REP_SERVER, &[&(name.len() as u32).to_be_bytes(), name])
    }

    /// Adds the size, flags and block sizes of an export.
    pub fn export(self, export: Export, extensions: Extensions) -> Replies {
        let described = describe(export, extensions);
        let block_sizes = [1, PREFERRED_BLOCK_LEN, PAYLOAD_LEN_MAX].map(u32::to_be_bytes);
        self.with(REP_INFO, &[&INFO_EXPORT.to_be_bytes(), &described])
            .with(
                REP_INFO,
                &[&INFO_BLOCK_SIZE.to_be_bytes(), block_sizes.as_flattened()],
            )
    }

    /// Adds the context `base:allocation` if it matches. In a mere list, its id is zero.
    pub fn allocation(self, is_match: bool) -> Replies {
        let id = match self.code {
            OPT_SET_META_CONTEXT => ALLOCATION_ID,
            _ => 0,
        };
        if is_match {
            self.with(REP_META_CONTEXT, &[&id.to_be_bytes(), ALLOCATION])
        } else {
            self
        }
    }

    pub fn ack(self) -> Vec<u8> {
        self.with(REP_ACK, &[]).bytes
    }

    pub fn refuse(self, refusal: Refusal, text: &str) -> Vec<u8> {
        self.with(REP_ERROR | refusal as u32, &[&message(text)])
            .bytes
    }
}

/// Encodes the reply to [`ClientOption::ExportName`].
pub(crate) fn export_name_reply(
    export: Export,
    extensions: Extensions,
    flags: ClientFlags,
) -> Vec<u8> {
    let mut reply = describe(export, extensions);
    if flags.wants_padding {
        reply.put_bytes(0, PADDING_LEN);
    }
    reply
}

/// Encodes the size and the transmission flags.
fn describe(export: Export, extensions: Extensions) -> Vec<u8> {
    let mut flags = FLAG_HAS_FLAGS | FLAG_SEND_FLUSH;
    flags |= if export.is_read_only {
        FLAG_READ_ONLY | FLAG_CAN_MULTI_CONN
    } else {
        // A writer gets one connection: nothing in the protocol tells its second one from another writer's first.
        FLAG_SEND_FUA | FLAG_SEND_TRIM | FLAG_SEND_WRITE_ZEROES | FLAG_SEND_FAST_ZERO
    };
    if extensions.structured_replies {
        flags |= FLAG_SEND_DF;
    }
    let mut bytes = Vec::new();
    bytes.put_u64(export.size);
    bytes.put_u16(flags);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    const GO: &[u8] = b"\0\0\0\x04disk\0\x01\0\x03";
    const QUERIES: &[u8] = b"\0\0\0\x04disk\0\0\0\x02\0\0\0\x03a:b\0\0\0\x05base:";

    #[test]
    fn an_option_must_have_exactly_its_length() {
        let go = ClientOption::Go(b"disk".to_vec());
        assert_eq!(ClientOption::decode(OPT_GO, GO), go);
        for (code, data) in [(OPT_GO, GO), (OPT_SET_META_CONTEXT, QUERIES)] {
            let longer = [data, b"\0".as_slice()].concat();
            for len in (0..=longer.len()).filter(|len| *len != data.len()) {
                let option = ClientOption::decode(code, &longer[..len]);
                assert_eq!(option, ClientOption::Malformed, "{code}, {len}");
            }
        }
    }

    #[test]
    fn a_namespace_lists_its_context_but_does_not_select_it() {
        let listed = ClientOption::ListContexts { allocation: true };
        assert_eq!(ClientOption::decode(OPT_LIST_META_CONTEXT, QUERIES), listed);
        let selected = ClientOption::SetContexts {
            name: b"disk".to_vec(),
            allocation: false,
        };
        assert_eq!(
            ClientOption::decode(OPT_SET_META_CONTEXT, QUERIES),
            selected
        );
    }

    proptest! {
        #[test]
        fn only_unknown_codes_decode_as_unknown(code in 0..12u32, data in vec(0..3u8, 0..24)) {
            let is_unknown = ClientOption::decode(code, &data) == ClientOption::Unknown;
            prop_assert_eq!(is_unknown, [0, 4, 11].contains(&code));
        }
    }
}
