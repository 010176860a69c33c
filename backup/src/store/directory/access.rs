//! Creates the files and folders of a local repository with the rights that [`crate::store::sharing`] selects.

use crate::repository::CONFIGURATIONS;
use crate::store::sharing::{PRIVATE, Rights};
use quarry_common::acl::ACCESS;
use quarry_common::limits::XATTR_LEN_MAX;
use rustix::fs::{Mode, OFlags, XattrFlags};
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

/// The rights that new files and folders get.
pub struct Access {
    model: Rights,
    /// The access control list of the configuration.
    acl: Option<Vec<u8>>,
}

fn rights(meta: &Metadata) -> Rights {
    Rights {
        uid: meta.uid(),
        gid: meta.gid(),
        mode: meta.mode(),
    }
}

fn acl_of(path: &Path) -> Option<Vec<u8>> {
    let mut acl = vec![0; XATTR_LEN_MAX];
    let len = rustix::fs::getxattr(path, ACCESS, &mut acl[..]).ok()?;
    acl.truncate(len);
    Some(acl)
}

impl Access {
    /// Reads the rights of the repository at `root`. Returns `None` if it has no configuration.
    pub fn of(root: &Path) -> Option<Access> {
        CONFIGURATIONS.iter().find_map(|name| {
            let path = root.join(name);
            Some(Access {
                model: rights(&path.metadata().ok()?),
                acl: acl_of(&path),
            })
        })
    }

    /// The rights of a repository that the caller is creating at `root`.
    pub fn first(root: &Path) -> io::Result<Access> {
        let root = rights(&root.metadata()?);
        let mode = root.first_mode();
        let model = Rights {
            uid: rustix::process::geteuid().as_raw(),
            gid: match mode {
                PRIVATE => rustix::process::getegid().as_raw(),
                _ => root.gid,
            },
            mode,
        };
        Ok(Access { model, acl: None })
    }

    /// Creates an empty file. The caller removes it if this fails.
    ///
    /// # Errors
    /// As open(2); `PermissionDenied` if the owner of the repository could not read the file.
    pub fn create_file(&self, path: &Path) -> io::Result<File> {
        let mut options = File::options();
        let options = options.write(true).create_new(true).mode(PRIVATE);
        let file = options.open(path)?;
        self.hand_over(&file, self.model.object_mode(), self.acl.as_deref())?;
        Ok(file)
    }

    /// Creates a folder directly below `root`. Accepts one that another process has just created.
    ///
    /// # Errors
    /// As mkdir(2); `PermissionDenied` if the owner of the repository could not read the folder.
    pub fn create_folder(&self, root: &Path, path: &Path) -> io::Result<()> {
        match fs::create_dir(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {
                return Ok(());
            }
            created => created?,
        }
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let folder = File::from(rustix::fs::open(path, flags, Mode::empty())?);
        let mode = (folder.metadata()?.mode() & 0o2000) | self.model.folder_mode();
        let acl = self.acl.as_ref().and_then(|_| acl_of(root));
        let handed = self.hand_over(&folder, mode, acl.as_deref());
        if handed.is_err() {
            let _ = fs::remove_dir(path);
        }
        handed
    }

    /// Sets as much of the model as the caller and the file system allow, then checks that it is enough.
    fn hand_over(&self, file: &File, mode: u32, acl: Option<&[u8]>) -> io::Result<()> {
        let model = self.model;
        let created = rights(&file.metadata()?);
        if created.gid != model.gid {
            let _ = fchown(file, None, Some(model.gid));
        }
        let has_acl = acl.is_some_and(|acl| {
            rustix::fs::fsetxattr(file, ACCESS, acl, XattrFlags::empty()).is_ok()
        });
        if created.mode & 0o7777 != mode {
            let _ = file.set_permissions(Permissions::from_mode(mode));
        }
        if created.uid == model.uid {
            return Ok(());
        }
        let _ = fchown(file, Some(model.uid), None);
        // A file system that maps all users to one gives a new file the same owner as any other.
        let is_mapped = created.uid != rustix::process::geteuid().as_raw();
        if has_acl || is_mapped || model.can_read(rights(&file.metadata()?)) {
            return Ok(());
        }
        let text = format!(
            "the repository belongs to user {0}, who could not read what this user writes: run the command as user \
             {0}, or share the repository with a common group (chgrp -R, then chmod -R g+rwX)",
            model.uid
        );
        Err(io::Error::new(io::ErrorKind::PermissionDenied, text))
    }
}
