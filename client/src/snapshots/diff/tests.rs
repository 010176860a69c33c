//! Tests snapshot diffs of hard-linked files in one directory, against an in-memory metaserver.

use super::*;
use crate::config::client_file::{ClientFile, MetaAddress};
use crate::config::options::Options;
use crate::transport::{InvalidationStream, Peer, Pending, ReadStream, Transport, WriteStream};
use quarry_common::ids::{ClusterId, ServerId, Version};
use quarry_common::map::ClusterMap;
use quarry_common::time::Nanos;
use quarry_common::wire::data::ticket::FileTicket;
use quarry_common::wire::data::{DataReply, DataRequest, ReadChunk, WriteChunk};
use quarry_common::wire::meta::View;
use quarry_common::wire::meta::{MetaAnswer, MetaBody, MetaReply, MetaRequest};
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

const DIR: InodeId = InodeId(1);

/// One state of a directory: its entries, and each inode's last change and value of `user.a`.
#[derive(Clone, Copy)]
struct Shown {
    names: &'static [(&'static str, u64)],
    inodes: &'static [(u64, i64, Option<&'static str>)],
}

impl Shown {
    fn attr(&self, inode: InodeId) -> Result<Attr> {
        if inode == DIR {
            return Ok(Attr {
                inode,
                kind: FileKind::Directory,
                ..Attr::default()
            });
        }
        let mut all = self.inodes.iter();
        let found = all.find(|(number, ..)| *number == inode.0);
        let (_, ctime, value) = found.ok_or_else(|| Error::new(Code::Stale, "no such inode"))?;
        let names = self.names.iter().filter(|(_, to)| *to == inode.0);
        Ok(Attr {
            inode,
            kind: FileKind::File,
            links: names.count() as u32,
            ctime: Nanos(*ctime),
            has_xattrs: value.is_some(),
            parent: DIR,
            ..Attr::default()
        })
    }

    fn path(&self, inode: InodeId) -> Result<Vec<u8>> {
        let mut names = self.names.iter();
        match names.find(|(_, to)| *to == inode.0) {
            _ if inode == DIR => Ok(Vec::new()),
            Some((name, _)) => Ok(name.as_bytes().to_vec()),
            None => Err(Error::new(Code::Stale, "it has no name")),
        }
    }

    fn value(&self, inode: InodeId) -> Option<&'static str> {
        let mut all = self.inodes.iter();
        all.find(|(number, ..)| *number == inode.0)?.2
    }
}

/// A metaserver with a snapshot and a live state.
struct Fake {
    old: Shown,
    new: Shown,
}

impl Fake {
    fn at(&self, view: View) -> Shown {
        match view {
            View::Live => self.new,
            View::Snapshot { .. } => self.old,
        }
    }

    fn read(&self, read: Read) -> Result<ReadReply> {
        Ok(match read {
            Read::Touched { .. } => {
                let both = [self.old, self.new];
                let inodes = both.iter().flat_map(|shown| shown.inodes);
                let names = both.iter().flat_map(|shown| shown.names);
                let inodes = inodes.map(|(inode, ..)| Touched::Inode(InodeId(*inode)));
                let names = names.map(|(name, _)| Touched::Name(DIR, name.as_bytes().to_vec()));
                ReadReply::Touched {
                    touched: inodes.chain(names).collect(),
                    next: None,
                }
            }
            Read::Paths { view, inodes, .. } => {
                let paths = inodes.into_iter().map(|inode| self.at(view).path(inode));
                ReadReply::Paths(paths.collect())
            }
            Read::Lookup { view, name, .. } => {
                let shown = self.at(view);
                let mut names = shown.names.iter();
                let found = names.find(|(known, _)| known.as_bytes() == name);
                let (_, inode) = found.ok_or_else(|| Error::new(Code::NotFound, "no such file"))?;
                ReadReply::Attr(shown.attr(InodeId(*inode))?)
            }
            Read::Stat { view, inodes } => {
                let attrs = inodes.into_iter().map(|inode| self.at(view).attr(inode));
                ReadReply::Attrs(attrs.collect())
            }
            Read::ListXattr { .. } => ReadReply::Names(vec![b"user.a".to_vec()]),
            Read::GetXattr { view, inode, .. } => {
                let value = self.at(view).value(inode);
                let value = value.ok_or_else(|| Error::new(Code::NoAttribute, "it has none"))?;
                ReadReply::Bytes(value.into())
            }
            other => return Err(Error::bug(format!("unexpected request {other:?}"))),
        })
    }
}

fn unreachable<'a, T>() -> Pending<'a, T> {
    Box::pin(async { Err(Error::new(Code::Unreachable, "there is only a metaserver")) })
}

impl Transport for Fake {
    fn meta(&self, _: &Peer, request: &MetaRequest, _: Duration) -> Pending<'_, MetaAnswer> {
        let result = match request.body.clone() {
            MetaBody::MapDiff(query) => {
                let mut map = ClusterMap::default();
                map.topology.metaservers.insert(ServerId(1), "meta".into());
                let diff = map.diff(&query, &|_| Ok(None));
                diff.map(|diff| MetaReply::MapDiff(Box::new(diff)))
            }
            MetaBody::Read(read) => self.read(read).map(MetaReply::Read),
            other => Err(Error::bug(format!("unexpected request {other:?}"))),
        };
        let answer = MetaAnswer {
            version: Version(1),
            epoch: ClusterMap::default().epoch,
            result,
            watched: None,
        };
        Box::pin(async { Ok(answer) })
    }

    fn watch(&self, _: &Peer) -> Pending<'_, InvalidationStream> {
        unreachable()
    }

    fn data(&self, _: &Peer, _: &DataRequest, _: Duration) -> Pending<'_, DataReply> {
        unreachable()
    }

    fn write(&self, _: &Peer, _: WriteChunk) -> Pending<'_, WriteStream> {
        unreachable()
    }

    fn read(&self, _: &Peer, _: ReadChunk) -> Pending<'_, ReadStream> {
        unreachable()
    }

    fn redeem<'a>(&'a self, _: &'a FileTicket) -> Pending<'a, File> {
        unreachable()
    }

    fn connected(&self, _: &Peer) -> bool {
        true
    }

    fn moved(&self, _: &Peer) -> u64 {
        0
    }
}

/// Returns the differences as `quarry snapshot diff` shows them.
async fn differences(old: Shown, new: Shown) -> Vec<String> {
    let file = ClientFile {
        cluster: ClusterId::default(),
        metaservers: vec![MetaAddress {
            id: ServerId(1),
            address: "meta".into(),
        }],
        identity: String::new(),
        user: "tester".into(),
    };
    let fake = Arc::new(Fake { old, new });
    let client = Client::connect_over(fake, file, Options::default());
    let snapshot = Snapshot {
        dir: DIR,
        at: Version(1),
        name: b"old".to_vec(),
        bytes: 0,
        files: 0,
        directories: 0,
        holds: Vec::new(),
        locked_until: Nanos(0),
        schedule: None,
    };
    let found = client.await.unwrap().diff(&snapshot, None).await.unwrap();
    let text = |path: Vec<u8>| String::from_utf8(path).unwrap();
    let told = found.into_iter().map(|one| {
        let path = text(one.path);
        match (one.change, one.from) {
            (Change::Created, _) => format!("+ {path}"),
            (Change::Deleted, _) => format!("- {path}"),
            (Change::Modified, _) => format!("M {path}"),
            (Change::Renamed, from) => format!("R {} -> {path}", text(from.unwrap())),
        }
    });
    told.collect()
}

#[tokio::test]
async fn names_that_came_and_went_modify_nothing() {
    let names = &[("f", 2), ("with", 3)];
    let old = Shown {
        names,
        inodes: &[(2, 1, None), (3, 1, Some("value"))],
    };
    let new = Shown {
        names,
        inodes: &[(2, 5, None), (3, 5, Some("value"))],
    };
    assert_eq!(differences(old, new).await, [""; 0]);
}

#[tokio::test]
async fn another_value_of_an_attribute_is_seen_beside_a_new_name() {
    let old = Shown {
        names: &[("f", 2), ("moves", 3)],
        inodes: &[(2, 1, Some("old")), (3, 1, Some("old"))],
    };
    let new = Shown {
        names: &[("f", 2), ("g", 2), ("moved", 3)],
        inodes: &[(2, 5, Some("new")), (3, 5, Some("new"))],
    };
    let expected = ["M f", "+ g", "M moved", "R moves -> moved"];
    assert_eq!(differences(old, new).await, expected);
}

#[tokio::test]
async fn each_name_of_a_file_is_renamed_by_itself() {
    let old = Shown {
        names: &[("a", 2), ("b", 2), ("c", 2)],
        inodes: &[(2, 1, None)],
    };
    let new = Shown {
        names: &[("a2", 2), ("b2", 2)],
        inodes: &[(2, 5, None)],
    };
    let expected = ["R a -> a2", "R b -> b2", "- c"];
    assert_eq!(differences(old, new).await, expected);
}
