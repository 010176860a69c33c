//! Decides who checks permissions, and maps user and group ids between the cluster and this
//! machine.

pub mod access;
pub mod requester;
pub mod squash;

use crate::permissions::requester::Requester;
use quarry_client::{Author, Client};
use quarry_common::acl::Acl;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{Gid, InodeId, Uid};
use quarry_common::wire::meta::machines::Machine;
use quarry_common::wire::meta::roles::Claim;
use quarry_common::wire::meta::{Attr, Caller, SetAttr, User};

/// Where permissions are checked, and as which user.
#[derive(Clone, Debug)]
pub enum PermissionMode {
    /// Each request runs as its caller. Used when root mounts with an admin's client file: ids are
    /// the same locally and in the cluster, the kernel checks permissions, and the cluster checks
    /// changes again.
    Callers,
    /// Like `Callers`, but only the kernel checks (`-o containers`). It does not say why it allows
    /// an operation, and the cluster would refuse those that rely on capabilities, user namespaces,
    /// id-mapped mounts or the credentials of an overlay's mounter.
    Containers,
    /// Like `Containers`, with the client file of a superuser of the mounted directory. The cluster uses a caller's
    /// ids only as the owner of new inodes.
    Subtree,
    /// Like `Callers`, with a machine's client file. Unless it `has_root`, the cluster treats root as `nobody`.
    Machine { has_root: bool },
    /// Every request runs as the user of the client file, and the cluster checks permissions.
    SingleUser(SingleUser),
}

/// The user of a client file, and the local ids that it maps to.
#[derive(Clone, Debug)]
pub struct SingleUser {
    user: Caller,
    local: (u32, u32),
}

impl PermissionMode {
    /// The mode for a mount by the local user with these ids.
    pub fn new(user: &User, (uid, gid): (u32, u32)) -> PermissionMode {
        if user.admin && uid == 0 {
            return PermissionMode::Callers;
        }
        let user = Caller {
            uid: user.uid,
            gids: user.gids.clone(),
            superuser: user.admin,
            opened: Vec::new(),
        };
        PermissionMode::SingleUser(SingleUser {
            user,
            local: (uid, gid),
        })
    }

    /// Asks the cluster for the user of a client file, and chooses the mode. Returns whether the user may write.
    ///
    /// # Errors
    /// Metaserver errors; `AccessDenied` if the cluster does not know the user.
    pub async fn find(client: &Client, local: (u32, u32)) -> Result<(PermissionMode, bool)> {
        // The stat checks that the certificate is accepted.
        client.stat_inode(InodeId::ROOT).await?;
        let accounts = client.accounts().await?;
        let identity = client.file().identity()?;
        if let Some(user) = accounts.user(identity.name().id()) {
            return Ok((PermissionMode::new(user, local), true));
        }
        let Some(Machine { grant, .. }) = client.own_machine().await? else {
            return Ok((PermissionMode::new(&client.user().await?, local), true));
        };
        let has_root = grant.root;
        if !has_root {
            client.act_for_any_user();
        }
        Ok((PermissionMode::Machine { has_root }, !grant.read_only))
    }

    /// The mode with `-o containers` for the directory `root`. It is unchanged if the user lacks the rights.
    ///
    /// # Errors
    /// Metaserver errors.
    pub async fn for_containers(self, client: &Client, root: InodeId) -> Result<PermissionMode> {
        let one = match &self {
            PermissionMode::SingleUser(one) => one,
            PermissionMode::Machine { has_root: true } => return Ok(PermissionMode::Subtree),
            PermissionMode::Machine { has_root: false } => {
                let text = "-o containers and -o export need a machine whose root is not squashed: \
                            an admin can grant that with 'quarry machine set NAME DIR --root'";
                return Err(Error::new(Code::NotPermitted, text));
            }
            _ => return Ok(PermissionMode::Containers),
        };
        for top in client.registry().await?.roles.subtrees(one.user.uid) {
            if one.local.0 == 0 && client.is_within(root, *top).await? {
                return Ok(PermissionMode::Subtree);
            }
        }
        Ok(self)
    }

    /// Whether the mount's rights end at a directory.
    pub fn is_subtree(&self) -> bool {
        matches!(self, Self::Subtree | Self::Machine { .. })
    }

    /// Whether the cluster treats root and [some others](squash) as `nobody`, although the kernel lets them pass.
    pub fn squashes_root(&self) -> bool {
        matches!(self, Self::Machine { has_root: false })
    }

    /// Whether the kernel checks permissions, using the modes and owners that the mount reports.
    pub fn kernel_checks(&self) -> bool {
        !matches!(self, Self::SingleUser(_))
    }

    /// Whether the cluster skips its own checks.
    pub fn only_kernel_checks(&self) -> bool {
        matches!(self, PermissionMode::Containers | PermissionMode::Subtree)
    }

    /// Whether a caller that passed the kernel's checks is a superuser to the cluster.
    pub fn is_trusted(&self, requester: Requester) -> bool {
        self.only_kernel_checks()
            || self.kernel_checks() && requester.is_root() && !self.squashes_root()
    }

    /// Whether the cluster gives a caller the rights of a file's owner.
    pub fn acts_as_owner(&self, requester: Requester, attr: &Attr) -> bool {
        match self {
            PermissionMode::SingleUser(one) => one.user.superuser || one.user.uid == attr.uid,
            _ if self.squashes_root() && requester.is_root() => false,
            _ => self.is_trusted(requester) || requester.uid == attr.uid.0,
        }
    }

    /// Whether the mount itself is a superuser, so that reads need no permission check by the cluster.
    pub fn is_admin(&self) -> bool {
        match self {
            PermissionMode::SingleUser(one) => one.user.superuser,
            _ => true,
        }
    }

    /// Whether the mount's own requests reach some files regardless of their modes. Opening those needs no token.
    pub fn overrides_modes(&self) -> bool {
        self.is_admin() && !matches!(self, Self::Subtree)
    }

    /// The client that makes changes on behalf of a caller.
    pub fn client(&self, client: &Client, requester: Requester) -> Client {
        match self {
            Self::Callers | Self::Machine { .. } => client.act_as(requester.caller()),
            PermissionMode::Containers | PermissionMode::Subtree => {
                let uid = Uid(requester.uid);
                let gid = Gid(requester.gid);
                let mut caller = Caller {
                    uid,
                    gids: vec![gid],
                    superuser: true,
                    opened: Vec::new(),
                };
                if self.is_subtree() {
                    caller.add_claim(Claim::CreatesAs(uid, gid));
                }
                client.act_as(caller)
            }
            PermissionMode::SingleUser(_) => client.clone(),
        }
    }

    /// The user whose changes `-o writeback` keeps in order with those of a local uid. It is the author of
    /// [`PermissionMode::client`].
    pub fn author(&self, uid: u32) -> Author {
        let acts_as_callers = matches!(self, Self::Callers | Self::Machine { .. });
        Author((acts_as_callers && uid != 0).then_some(Uid(uid)))
    }

    /// The local uid and gid of a file.
    pub fn shown(&self, attr: &Attr) -> (u32, u32) {
        match self {
            PermissionMode::SingleUser(one) => (one.uid(attr.uid.0), one.gid(attr.gid.0)),
            _ => (attr.uid.0, attr.gid.0),
        }
    }

    /// Maps the local owner and group in `set` to the cluster's.
    pub fn to_cluster_ids(&self, set: SetAttr) -> SetAttr {
        match self {
            PermissionMode::SingleUser(one) => SetAttr {
                uid: set.uid.map(|uid| Uid(one.uid(uid.0))),
                gid: set.gid.map(|gid| Gid(one.gid(gid.0))),
                ..set
            },
            _ => set,
        }
    }

    /// Maps the ids in an encoded ACL between the cluster and this machine, in either direction.
    ///
    /// # Errors
    /// `Invalid` if the value is not an ACL.
    pub fn acl(&self, value: &[u8]) -> Result<Vec<u8>> {
        let PermissionMode::SingleUser(one) = self else {
            return Ok(value.to_vec());
        };
        let acl = Acl::parse(value)?;
        let shown =
            acl.map(|acl| acl.with_ids(|uid| Uid(one.uid(uid.0)), |gid| Gid(one.gid(gid.0))));
        Ok(shown.map_or_else(Vec::new, |acl| acl.to_bytes()))
    }
}

impl SingleUser {
    /// Swaps the two uids, so that the mapping stays one-to-one.
    fn uid(&self, uid: u32) -> u32 {
        swapped(uid, self.user.uid.0, self.local.0)
    }

    fn gid(&self, gid: u32) -> u32 {
        match self.user.gids.first() {
            Some(own) => swapped(gid, own.0, self.local.1),
            None => gid,
        }
    }
}

fn swapped(id: u32, one: u32, other: u32) -> u32 {
    match id {
        id if id == one => other,
        id if id == other => one,
        id => id,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuse::attributes::tests::attr;

    fn user(uid: u32, admin: bool) -> User {
        User {
            name: "ann".into(),
            uid: Uid(uid),
            gids: vec![Gid(uid), Gid(4)],
            admin,
        }
    }

    #[test]
    fn only_an_admins_mount_by_root_acts_for_each_caller() {
        assert!(PermissionMode::new(&user(0, true), (0, 0)).kernel_checks());
        assert!(!PermissionMode::new(&user(0, true), (1000, 1000)).kernel_checks());
        assert!(!PermissionMode::new(&user(1000, false), (0, 0)).kernel_checks());
    }

    #[test]
    fn a_users_files_are_its_own_on_a_machine_where_it_has_another_number() {
        let permissions = PermissionMode::new(&user(1000, false), (501, 20));
        let mut file = attr(2);
        assert_eq!(permissions.shown(&file), (501, 20));
        (file.uid, file.gid) = (Uid(501), Gid(4));
        assert_eq!(
            permissions.shown(&file),
            (1000, 4),
            "another user of the cluster"
        );
        let set = SetAttr {
            uid: Some(Uid(501)),
            gid: Some(Gid(4)),
            ..SetAttr::default()
        };
        let to_cluster_ids = permissions.to_cluster_ids(set);
        assert_eq!(
            (to_cluster_ids.uid, to_cluster_ids.gid),
            (Some(Uid(1000)), Some(Gid(4)))
        );
    }
}
