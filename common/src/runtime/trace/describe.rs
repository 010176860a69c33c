//! Names each kind of request, for metrics and for the log of slow requests.

use super::{Class, Request, update};
use crate::ids::{ChunkId, DiskId, InodeId};
use crate::wire::data::batch::Batch;
use crate::wire::data::fragment::{FragmentRequest, WriteFragment};
use crate::wire::data::{DataRequest, ReadChunk, WriteChunk};
use crate::wire::meta::{GatewayRead, MetaBody, Read};

/// Notes that the current request is this one, to a metaserver.
pub fn describe_meta(body: &MetaBody) {
    set(of_meta(body));
}

/// The name of a request to a metaserver, and the inode that it concerns.
#[doc(hidden)]
pub fn meta_label(body: &MetaBody) -> (&'static str, Option<InodeId>) {
    let request = of_meta(body);
    (request.op, request.inode)
}

fn of_meta(body: &MetaBody) -> Request {
    let on_inode = |(op, inode), class| Request {
        inode,
        ..Request::new(op, class)
    };
    let control = |op| Request::new(op, Class::Control);
    match body {
        MetaBody::Read(read) => on_inode(of_read(read), Class::Read),
        MetaBody::Mutate {
            session,
            number,
            op,
            ..
        } => Request {
            id: Some((*session, *number)),
            ..on_inode(op.label(), Class::Write)
        },
        MetaBody::WaitForLock(_) => Request::new("wait_for_lock", Class::Wait),
        MetaBody::AwaitRecall(_) => Request::new("await_recall", Class::Wait),
        MetaBody::Shard(_) => control("shard"),
        MetaBody::OpenSession => control("open_session"),
        MetaBody::RenewSession(_) => control("renew_session"),
        MetaBody::CloseSession(_) => control("close_session"),
        MetaBody::Map { .. } | MetaBody::MapDiff(_) => control("map"),
        MetaBody::Admin(crate::wire::meta::AdminOp::Faults(_)) => {
            Request::new("faults", Class::Wait)
        }
        MetaBody::Admin(_) => control("admin"),
        MetaBody::Register(_) | MetaBody::Introduce { .. } => control("register"),
        MetaBody::Heartbeat(_) => control("heartbeat"),
        MetaBody::Poll(_) => control("poll"),
        MetaBody::Due { .. }
        | MetaBody::Gone { .. }
        | MetaBody::Unconfirmed { .. }
        | MetaBody::Has { .. } => control("gc"),
        MetaBody::ReportComplete(_)
        | MetaBody::GroupChunks { .. }
        | MetaBody::GroupCodedChunks { .. } => control("backfill"),
        MetaBody::Release(_) => control("release"),
        MetaBody::AwaitContention(_) => Request::new("await_contention", Class::Wait),
        MetaBody::InheritSession { .. } => control("inherit_session"),
        MetaBody::Accessed(_) => control("atime"),
        _ => control("other"),
    }
}

/// Notes that the current request is this one, to a dataserver.
pub fn describe_data(request: &DataRequest) {
    let on_disk = |op, class, disk: &DiskId| Request {
        disk: Some(*disk),
        ..Request::new(op, class)
    };
    set(match request {
        DataRequest::WriteSmall { target, .. } => {
            on_chunk("write_small", Class::Write, target.disk, target.chunk)
        }
        DataRequest::Read(read) => on_chunk("read_small", Class::Read, read.disk, read.chunk),
        DataRequest::Batch(Batch::Write { disk, .. }) => on_disk("write_batch", Class::Write, disk),
        DataRequest::Batch(Batch::Read { disk, .. }) => on_disk("read_batch", Class::Read, disk),
        DataRequest::Batch(Batch::Slices { disk, .. }) => on_disk("read_slices", Class::Read, disk),
        DataRequest::Stat { disk, chunk, .. } => on_chunk("stat", Class::Read, *disk, *chunk),
        DataRequest::FileTicket { disk, chunk, .. } => {
            on_chunk("file_ticket", Class::Read, *disk, *chunk)
        }
        DataRequest::Confirm { disk, chunk, .. } => {
            on_chunk("confirm", Class::Stream, *disk, *chunk)
        }
        DataRequest::Merge(merge) => on_chunk("merge", Class::Stream, merge.disk, merge.chunk),
        DataRequest::Fragment(FragmentRequest::Read(read, _)) => {
            on_chunk("read_fragment", Class::Read, read.disk, read.chunk)
        }
        DataRequest::Convert(convert) => Request {
            chunk: Some(convert.source),
            ..Request::new("convert", Class::Stream)
        },
        DataRequest::Inspect(_) => Request::new("inspect", Class::Stream),
        DataRequest::List(_) => Request::new("list", Class::Control),
        DataRequest::Probe(_) => Request::new("probe", Class::Wait),
        DataRequest::Budget(claim) => on_disk("budget", Class::Wait, &claim.disk),
        DataRequest::Ping => Request::new("ping", Class::Control),
        _ => Request::new("other", Class::Control),
    });
}

/// Notes that the current request is a stream that writes a chunk.
pub fn describe_write_stream(header: &WriteChunk) {
    let (disk, chunk) = (header.target.disk, header.target.chunk);
    set(on_chunk("write_chunk", Class::Stream, disk, chunk));
}

/// Notes that the current request is a stream that writes a fragment.
pub fn describe_fragment_stream(header: &WriteFragment) {
    let disk = header.disk;
    let chunk = header.fragment.chunk;
    set(on_chunk("write_fragment", Class::Stream, disk, chunk));
}

/// Notes that the current request is a stream that reads a chunk.
pub fn describe_read_stream(header: &ReadChunk) {
    let (disk, chunk) = (header.disk, header.chunk);
    set(on_chunk("read_chunk", Class::Stream, disk, chunk));
}

fn set(request: Request) {
    update(|trace| trace.request = request);
}

fn on_chunk(op: &'static str, class: Class, disk: DiskId, chunk: ChunkId) -> Request {
    Request {
        disk: Some(disk),
        chunk: Some(chunk),
        ..Request::new(op, class)
    }
}

/// The name of a read, and the file or directory that it concerns.
fn of_read(read: &Read) -> (&'static str, Option<InodeId>) {
    match read {
        Read::Resolve { .. }
        | Read::ResolveParent { .. }
        | Read::Gateway {
            read: GatewayRead::Describe { .. },
            ..
        } => ("resolve", None),
        Read::Lookup { parent, .. } => ("lookup", Some(*parent)),
        Read::Stat { inodes, .. } => ("stat", inodes.first().copied()),
        Read::List { dir, .. } => ("readdir", Some(*dir)),
        Read::Gateway {
            read: GatewayRead::Listing { .. },
            ..
        } => ("readdir", None),
        Read::ReadLink { inode, .. } => ("readlink", Some(*inode)),
        Read::Extents { inode, .. } => ("extents", Some(*inode)),
        Read::GetXattr { inode, .. } => ("getxattr", Some(*inode)),
        Read::ListXattr { inode, .. } => ("listxattr", Some(*inode)),
        Read::Usage { dir, .. } => ("usage", Some(*dir)),
        Read::Open { inode, .. } => ("open", Some(*inode)),
        Read::Files { .. } => ("read_files", None),
        Read::Border { read, .. } => ("continue_read", read.main_inode()),
        Read::Snapshots { dir, .. } | Read::SnapshotUsage { dir } => ("snapshot_list", Some(*dir)),
        Read::Touched { dir, .. } => ("snapshot_diff", Some(*dir)),
        Read::Removed { dir, .. } => ("list_removed", Some(*dir)),
        _ => ("other_read", None),
    }
}
