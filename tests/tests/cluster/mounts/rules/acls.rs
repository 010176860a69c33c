//! Setting, reading, changing, inheriting and copying access control lists.

use super::Found;
use super::rights::as_user;
use anyhow::Result;
use rustix::fs::XattrFlags;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

pub fn acls(dir: &Path, found: &mut Found) -> Result<()> {
    fs::set_permissions(dir, fs::Permissions::from_mode(0o755))?;
    for (user, script) in [
        (
            "0",
            "umask 022; touch f; chmod 640 f; setfacl -m u:4321:rw,g:77:r f",
        ),
        ("0", "getfacl -n f; stat -c '%a' f; ls -l f | cut -c1-11"),
        ("4321", "echo text >> f && cat f"),
        ("4322", "cat f"),
        ("0", "chmod 604 f; getfacl -n f; stat -c %a f"),
        ("4321", "cat f"),
        ("4322", "cat f"),
        ("0", "chmod 664 f; setfacl -x u:4321 f; getfacl -n f"),
        (
            "0",
            "setfacl -b f; getfacl -n f; stat -c %a f; ls -l f | cut -c1-11",
        ),
        ("0", "setfacl -m m::r f; getfacl -n f; setfacl -b f"),
        ("4321", "setfacl -m u:1:r f"),
        (
            "0",
            "setfacl -d -m u:1:r f; setfacl -k f; setfacl -b f; setfacl -x u:5 f",
        ),
        (
            "0",
            "mkdir d; setfacl -d -m u:4321:rwx,g:77:rx,o::- d; getfacl -n d; stat -c %a d",
        ),
        (
            "0",
            "umask 077; mkdir d/sub; echo text > d/file; mkfifo d/pipe; ln -s file d/link",
        ),
        (
            "0",
            "getfacl -n d/sub d/file d/pipe; stat -c '%a %n' d/sub d/file d/pipe d/link",
        ),
        (
            "0",
            "mkdir -m 700 d/closed; getfacl -n d/closed; touch d/sub/more; getfacl -n d/sub/more",
        ),
        ("4321", "cat d/file; ls d/sub"),
        (
            "0",
            "setfacl -m u:4321:rwx d; umask 0; touch plain; stat -c %a plain",
        ),
        (
            "4321",
            "umask 027; echo mine > d/mine; cat d/file d/mine; getfacl -n d/mine; rm d/mine",
        ),
        (
            "0",
            "cp -a d copy; getfacl -n copy copy/sub copy/file copy/sub/more; cp d/file plain; getfacl -n plain",
        ),
        (
            "0",
            "tar --acls -cf t.tar d; mkdir out; tar --acls -xf t.tar -C out; getfacl -n out/d out/d/sub out/d/file",
        ),
        (
            "0",
            "rsync -aAX d/ synced/; getfacl -n synced synced/sub synced/file",
        ),
        (
            "0",
            "mkdir other; mv d/file other/; ln other/file other/link; getfacl -n other/file other/link",
        ),
        (
            "0",
            "setfacl -R -m u:99:r d; setfacl -R -k d; getfacl -n d d/sub d/sub/more; stat -c %a d/sub",
        ),
        ("0", "chown 4321:77 f; chmod 2775 f"),
        (
            "4321",
            "setfacl -m u:1:rwx f; stat -c %a f; chmod 0 f; getfacl -n f",
        ),
    ] {
        found.is(script, as_user(dir, user, "", script)?);
    }
    let entry = |tag: u8, may: u8, id: u32| {
        let [a, b, c, d] = id.to_le_bytes();
        [tag, 0, may, 0, a, b, c, d]
    };
    let none = u32::MAX;
    let value = |entries: &[[u8; 8]]| [&[2, 0, 0, 0][..], &entries.concat()].concat();
    let (owner, group, other) = (entry(1, 7, none), entry(4, 5, none), entry(32, 1, none));
    let (named, mask) = (entry(2, 7, 4321), entry(16, 7, none));
    let at = |name: &str| dir.join(name);
    fs::write(at("raw"), "")?;
    symlink("raw", at("to raw"))?;
    let mode = |name: &str| fs::metadata(at(name)).map(|meta| meta.permissions().mode());
    for (what, value) in [
        ("a mode", value(&[owner, group, other])),
        ("a list", value(&[owner, named, group, mask, other])),
        ("no mask", value(&[owner, named, group, other])),
        ("out of order", value(&[owner, group, named, mask, other])),
        (
            "named twice",
            value(&[owner, named, named, group, mask, other]),
        ),
        ("no owner", value(&[group, other])),
        ("no entries", value(&[])),
        ("nothing", Vec::new()),
        ("cut off", value(&[owner, group, other])[..20].to_vec()),
        ("another layout", vec![1, 0, 0, 0]),
        ("too much", value(&[entry(1, 15, none), group, other])),
    ] {
        for (file, name) in [
            ("raw", "system.posix_acl_access"),
            ("raw", "system.posix_acl_default"),
            ("other", "system.posix_acl_default"),
            ("to raw", "system.posix_acl_access"),
        ] {
            let what = format!("{what} as {name} of {file}");
            let set = rustix::fs::lsetxattr(at(file), name, &value, XattrFlags::empty());
            found.of(&what, set);
            found.of(&what, mode(file));
            let mut buffer = [0; 200];
            let got = rustix::fs::lgetxattr(at(file), name, &mut buffer[..]);
            found.of(&what, got.map(|len| buffer[..len].to_vec()));
            found.of(
                &what,
                rustix::fs::lgetxattr(at(file), name, &mut [0; 5][..]),
            );
        }
    }
    for name in ["system.posix_acl_access", "system.posix_acl_default"] {
        found.of(name, rustix::fs::removexattr(at("raw"), name));
        found.of(name, rustix::fs::removexattr(at("raw"), name));
    }
    Ok(())
}
