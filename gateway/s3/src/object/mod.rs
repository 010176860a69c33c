//! The operations on single objects, and the parts of them that listings and multipart uploads share.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `put`, `get`, `copy`, `update`, `delete`, `tagging` | The operations |
//! | `source`, `store` | Finding an object to read, and the place and conditions of one to write |
//! | `body`, `hashing` | Reading and verifying a request body |
//! | `receive`, `send` | Transfers within the memory budget |
//! | `checksum`, `conditions`, `digest`, `metadata` | Values and their stored form, without IO |

mod body;
mod checksum;
mod conditions;
mod copy;
mod delete;
mod digest;
mod get;
mod hashing;
mod metadata;
mod put;
mod receive;
mod send;
mod source;
mod store;
mod tagging;
mod update;

pub(crate) use body::{Upload, body_error, take_upload};
pub(crate) use checksum::{Algorithm, Checksum, set_checksum, take_checksum};
pub(crate) use conditions::Conditions;
pub(crate) use copy::copy_object;
pub(crate) use delete::{delete_object, delete_objects};
pub(crate) use digest::{Digest, etag, hex, last_modified};
pub(crate) use get::{get_object, get_object_attributes, head_object};
pub(crate) use metadata::{Metadata, Requested, take_metadata};
pub(crate) use put::put_object;
pub(crate) use receive::receive;
pub(crate) use source::{Object, clone_into, digest_range, open, open_source};
pub(crate) use store::{Target, prepare};
pub(crate) use tagging::{delete_object_tagging, get_object_tagging, put_object_tagging};
pub(crate) use update::replace_xattr;
