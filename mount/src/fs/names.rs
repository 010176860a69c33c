//! Names: looking them up, making, moving and removing what they lead to.

use crate::fuse::attributes::node_kind;
use crate::fuse::errno::Answer;
use crate::permissions::requester::Asker;
use crate::state::Core;
use crate::state::listing::PAGE_ENTRIES;
use fuser::{Errno, INodeNo, RenameFlags};
use quarry_common::error::Code;
use quarry_common::ids::InodeId;
use quarry_common::limits::NAME_LEN_MAX;
use quarry_common::wire::meta::{Attr, FileKind, NewMode, NodeKind, Op, RenameMode};
use std::time::Instant;

/// The permission bits of a mode.
pub fn permissions(mode: u32) -> u16 {
    (mode & 0o7777) as u16
}

/// The mode of what a system call makes.
pub fn new_mode(mode: u32, umask: u32) -> NewMode {
    NewMode {
        bits: permissions(mode),
        umask: permissions(umask) & 0o777,
    }
}

impl Core {
    /// What a name leads to, if it leads to anything.
    pub async fn lookup(&self, parent: INodeNo, name: &[u8]) -> Answer<Option<Attr>> {
        let found = self.find(parent, name).await;
        match found.map_err(|failure| failure.errno("lookup")) {
            Ok(attr) => Ok(Some(attr)),
            Err(errno) if errno.code() == libc::ENOENT => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    async fn find(&self, parent: INodeNo, name: &[u8]) -> Answer<Attr> {
        let parent = self.inodes.inode(parent);
        self.learn_search_right(parent).await?;
        let attr = match self.known_attr(parent, name)? {
            Some(attr) => attr,
            None => self.ask_for(parent, name).await?,
        };
        if attr.kind == FileKind::Directory {
            self.check_search_right(attr.inode).await;
        }
        Ok(self.with_written(attr).await?)
    }

    /// Who looks at many files of a directory, one after the other, gets all of them with one question.
    async fn ask_for(&self, parent: InodeId, name: &[u8]) -> Answer<Attr> {
        let dir = self.client.known().attr(parent, Instant::now()).cloned();
        if dir.is_some_and(|dir| self.keeps_names() && self.looks.are_many(parent, dir.size)) {
            let most = PAGE_ENTRIES.1;
            // A user may be allowed to search it and not to list it.
            if let Err(error) = self.client.list_page(parent, None, most, true).await
                && error.code != Code::AccessDenied
            {
                return Err(error.into());
            }
            if let Some(attr) = self.known_attr(parent, name)? {
                return Ok(attr);
            }
        }
        Ok(self.client.lookup(parent, name).await?)
    }

    /// What is known of a name, to who may search its directory.
    ///
    /// # Errors
    /// `ENOENT`: it is known that there is nothing.
    fn known_attr(&self, parent: InodeId, name: &[u8]) -> Result<Option<Attr>, Errno> {
        let (known, now) = (self.client.known(), Instant::now());
        if !self.keeps_names_in(&known, parent) {
            return Ok(None);
        }
        match known.name(parent, name, now) {
            Some(None) => Err(Errno::ENOENT),
            Some(Some(inode)) => Ok(known.attr(inode, now).cloned()),
            // Said once without a question. The kernel keeps it only if the metaserver would tell of this very name, so who looks
            // for it again is better asked for.
            None if known.is_whole(parent, now)
                && name.len() <= NAME_LEN_MAX
                && self.looks.is_new(parent, name) =>
            {
                Err(Errno::ENOENT)
            }
            None => Ok(None),
        }
    }

    pub async fn readlink(&self, number: INodeNo) -> Answer<Vec<u8>> {
        if let Some(then) = self.past.known.get(number) {
            let (client, inode) = then.seen();
            return Ok(client.read_link_inode(inode).await?);
        }
        let inode = self.inodes.inode(number);
        let target = self.client.read_link_inode(inode).await?;
        if self.atimes.files {
            self.client.note_read_inode(inode);
        }
        Ok(target)
    }

    pub async fn mknod(
        &self,
        asker: Asker,
        (parent, name): (INodeNo, &[u8]),
        (mode, bits): (u32, NewMode),
        device: u32,
    ) -> Answer<Attr> {
        let _changing = self.changing(parent, None);
        let client = self.rights.client(&self.client, asker);
        let parent = self.present_dir(parent, name)?;
        Ok(match node_kind(mode, device) {
            Some(kind) => client.make_node_in(parent, name, bits, kind).await?,
            None => client.create_in(parent, name, bits, true).await?,
        })
    }

    pub async fn mkdir(
        &self,
        asker: Asker,
        (parent, name): (INodeNo, &[u8]),
        mode: NewMode,
    ) -> Answer<Attr> {
        let _changing = self.changing(parent, None);
        let client = self.rights.client(&self.client, asker);
        let parent = self.present_dir(parent, name)?;
        Ok(client.mkdir_in(parent, name, mode).await?)
    }

    pub async fn symlink(
        &self,
        asker: Asker,
        (parent, name): (INodeNo, &[u8]),
        target: &[u8],
    ) -> Answer<Attr> {
        let _changing = self.changing(parent, None);
        let client = self.rights.client(&self.client, asker);
        let parent = self.present_dir(parent, name)?;
        Ok(client.symlink_in(target, parent, name).await?)
    }

    pub async fn link(
        &self,
        asker: Asker,
        number: INodeNo,
        (parent, name): (INodeNo, &[u8]),
    ) -> Answer<Attr> {
        let _changing = self.changing(parent, None);
        let client = self.rights.client(&self.client, asker);
        let parent = self.present_dir(parent, name)?;
        // As where snapshots are file systems of their own: who can copy instead does.
        let inode = self.present(number).map_err(|_| Errno::EXDEV)?;
        let attr = client.link_in(inode, parent, name).await?;
        Ok(self.with_written(attr).await?)
    }

    pub async fn unlink(&self, asker: Asker, (parent, name): (INodeNo, &[u8])) -> Answer<()> {
        let _changing = self.changing(parent, None);
        let client = self.rights.client(&self.client, asker);
        let parent = self.present_dir(parent, name)?;
        self.settle_named(asker, parent, name).await?;
        Ok(client.unlink_in(parent, name).await?)
    }

    /// The cluster looks at whose file it is before a name goes from a directory in which each removes only what is his own.
    async fn settle_named(&self, asker: Asker, parent: InodeId, name: &[u8]) -> Answer<()> {
        let found = self.client.known().name(parent, name, Instant::now());
        match found.flatten() {
            Some(inode) if !self.rights.is_trusted(asker) => self.settle(inode).await,
            _ => Ok(()),
        }
    }

    pub async fn rmdir(&self, asker: Asker, (parent, name): (INodeNo, &[u8])) -> Answer<()> {
        let _changing = self.changing(parent, None);
        let client = self.rights.client(&self.client, asker);
        let parent = self.present_dir(parent, name)?;
        Ok(client.rmdir_in(parent, name).await?)
    }

    pub async fn rename(
        &self,
        asker: Asker,
        (from, from_name): (INodeNo, &[u8]),
        (to, to_name): (INodeNo, &[u8]),
        flags: RenameFlags,
    ) -> Answer<()> {
        let _changing = self.changing(from, Some(to));
        let client = self.rights.client(&self.client, asker);
        let from = self.present_dir(from, from_name)?;
        let to = self.present_dir(to, to_name)?;
        self.settle_named(asker, from, from_name).await?;
        self.settle_named(asker, to, to_name).await?;
        let leaves_whiteout = flags.contains(RenameFlags::RENAME_WHITEOUT);
        let mode = match flags - RenameFlags::RENAME_WHITEOUT {
            none if none.is_empty() => RenameMode::Replace,
            RenameFlags::RENAME_NOREPLACE => RenameMode::NoReplace,
            RenameFlags::RENAME_EXCHANGE if !leaves_whiteout => RenameMode::Exchange,
            _ => return Err(Errno::EINVAL.into()),
        };
        if !leaves_whiteout {
            return Ok(client
                .rename_in((from, from_name), (to, to_name), mode)
                .await?);
        }
        asker.check_mapped()?;
        // What overlayfs shows nothing for: a character device 0:0 in the place of what was moved, in the same step.
        let rename = Op::Rename {
            from,
            from_name: from_name.to_vec(),
            to,
            to_name: to_name.to_vec(),
            mode,
        };
        let whiteout = Op::MakeNode {
            parent: from,
            name: from_name.to_vec(),
            mode: 0.into(),
            kind: NodeKind::CharDevice(0),
        };
        let both = Op::List {
            expectations: Vec::new(),
            ops: vec![rename, whiteout],
        };
        client.mutate(both).await?;
        Ok(())
    }
}
