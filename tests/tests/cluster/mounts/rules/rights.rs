//! Permission checks for other users, and clearing of set-id bits.

use super::Found;
use anyhow::Result;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;
use std::process::Command;

/// The output of a shell that runs as another user in a shared directory.
pub(super) fn as_user(dir: &Path, user: &str, groups: &str, script: &str) -> Result<String> {
    let mut command = Command::new("setpriv");
    command.args(["--reuid", user, "--regid", user]);
    match groups {
        "" => command.arg("--clear-groups"),
        groups => command.args(["--groups", groups]),
    };
    // The directories have different paths, so keep those out of the output.
    let output = command
        .args(["sh", "-c", script])
        .current_dir(dir)
        .env("LC_ALL", "C")
        .output()?;
    let said = [output.stdout, output.stderr].concat();
    Ok(format!(
        "{:?} {}",
        output.status.code(),
        String::from_utf8_lossy(&said)
    ))
}

pub fn permissions(dir: &Path, found: &mut Found) -> Result<()> {
    let at = |name: &str| dir.join(name);
    let mode = |name: &str, mode| fs::set_permissions(at(name), fs::Permissions::from_mode(mode));
    let owner = |name: &str, uid, gid| std::os::unix::fs::chown(at(name), Some(uid), Some(gid));
    // Let all users reach the directory.
    for above in dir
        .ancestors()
        .take_while(|above| *above != std::env::temp_dir())
    {
        let bits = fs::metadata(above)?.permissions().mode() | 0o111;
        fs::set_permissions(above, fs::Permissions::from_mode(bits))?;
    }
    fs::set_permissions(dir, fs::Permissions::from_mode(0o755))?;
    for (name, bits, uid, gid) in [
        ("own", 0o600, 4321, 4321),
        ("roots", 0o600, 0, 0),
        ("groups", 0o040, 0, 77),
        ("not mine", 0o077, 4321, 0),
        ("others", 0o006, 0, 0),
    ] {
        fs::write(at(name), "text\n")?;
        mode(name, bits)?;
        owner(name, uid, gid)?;
        for (action, script) in [
            ("read", format!("cat '{name}'")),
            ("write", format!("echo x >> '{name}'")),
            ("chmod", format!("chmod u+r '{name}'")),
            ("touch", format!("touch -c '{name}'")),
            ("set times", format!("touch -c -d 2001-01-01 '{name}'")),
            ("give away", format!("chown 0 '{name}'")),
            ("to a group", format!("chgrp 77 '{name}'")),
            ("access", format!("test -r '{name}' && test -w '{name}'")),
            ("unlink", format!("rm -f '{name}'")),
        ] {
            found.is(
                &format!("{name}: {action}"),
                as_user(dir, "4321", "77", &script)?,
            );
        }
        found.is(
            &format!("{name}: without its group"),
            as_user(dir, "4321", "", &format!("cat '{name}'"))?,
        );
    }
    for (name, bits) in [
        ("open", 0o777),
        ("sticky", 0o1777),
        ("list only", 0o744),
        ("search only", 0o711),
        ("set-gid", 0o2777),
    ] {
        fs::create_dir(at(name))?;
        fs::write(at(name).join("file"), "text\n")?;
        owner(name, 0, 77)?;
        mode(name, bits)?;
        for (action, script) in [
            ("list", format!("ls '{name}'")),
            ("read", format!("cat '{name}/file'")),
            (
                "make",
                format!(
                    "umask 022; echo x > '{name}/new' && mkdir '{name}/sub' && stat -c '%a %u %g %n' '{name}/new' '{name}/sub'"
                ),
            ),
            ("remove another's", format!("rm -f '{name}/file'")),
            (
                "rename another's",
                format!("mv '{name}/file' '{name}/moved'"),
            ),
            ("remove one's own", format!("rm -f '{name}/new'")),
            ("go there", format!("cd '{name}'")),
        ] {
            found.is(
                &format!("{name}: {action}"),
                as_user(dir, "4321", "4321", &script)?,
            );
        }
    }
    Ok(())
}

pub fn set_id(dir: &Path, found: &mut Found) -> Result<()> {
    let at = |name: &str| dir.join(name);
    fs::set_permissions(dir, fs::Permissions::from_mode(0o777))?;
    for (action, script) in [
        ("write", "echo x >> file"),
        ("truncate", "truncate -s 1 file"),
        ("empty", ": > file"),
        ("chown", "chown 4321 file"),
        ("chgrp", "chgrp 77 file"),
        ("chmod", "chmod 6777 file"),
        ("allocate", "fallocate -l 10 file"),
    ] {
        for (bits, group) in [(0o6777, 4321), (0o2766, 4321), (0o6777, 5), (0o2766, 5)] {
            for user in ["4321", "4322", "0"] {
                fs::write(at("file"), "text")?;
                std::os::unix::fs::chown(at("file"), Some(4321), Some(group))?;
                fs::set_permissions(at("file"), fs::Permissions::from_mode(bits))?;
                let said = as_user(dir, user, "77", script)?;
                let after = fs::metadata(at("file"))?.mode();
                found.is(
                    &format!("{action} of {bits:o} {group} by {user}"),
                    (said, after),
                );
            }
        }
    }
    Ok(())
}

/// A program whose name the kernel truncates within a character keeps its groups. Root without CAP_FSETID clears set-id
/// bits.
pub fn unusual_callers(dir: &Path, found: &mut Found) -> Result<()> {
    as_user(
        dir,
        "0",
        "",
        "chgrp 77 . && chmod 775 . && cp /bin/sh архиватор",
    )?;
    found.is(
        "groups",
        as_user(dir, "4321", "77", "./архиватор -c ': > new'")?,
    );
    for script in [
        "echo x >> file",
        "truncate -s 1 file",
        "setfacl -m u:1:r file",
    ] {
        let all = format!(
            "touch file; chgrp 5 file; chmod 6755 file; setpriv --bounding-set -fsetid --inh-caps -all sh -c '{script}'; stat -c %a file"
        );
        found.is(script, as_user(dir, "0", "", &all)?);
    }
    Ok(())
}

/// Attributes that root sets on a file that it is still writing apply to the new owner at once.
pub fn given_away(dir: &Path, found: &mut Found) -> Result<()> {
    fs::set_permissions(dir, fs::Permissions::from_mode(0o1777))?;
    for script in [
        "cat file",
        "echo x >> file",
        "chmod 600 file",
        "chgrp 4321 file",
        "touch -d 2001-01-01 file",
        "ln file other",
        "mv file other",
        "touch new && mv -f new file",
        "rm -f file",
    ] {
        for bits in [0o640, 0o4750] {
            let mut options = OpenOptions::new();
            options.write(true).create_new(true).mode(0o600);
            let mut file = options.open(dir.join("file"))?;
            file.write_all(b"text")?;
            fchown(&file, Some(4321), Some(4321))?;
            file.set_permissions(fs::Permissions::from_mode(bits))?;
            let said = as_user(dir, "4321", "", script)?;
            drop(file);
            let mut after = Vec::new();
            for name in ["file", "other"] {
                if let Ok(left) = fs::metadata(dir.join(name)) {
                    after.push((name, left.mode(), left.uid(), left.len()));
                    fs::remove_file(dir.join(name))?;
                }
            }
            found.is(&format!("{script} of {bits:o}"), (said, after));
        }
    }
    Ok(())
}

/// File capabilities, and the calls that clear them.
pub fn capabilities(dir: &Path, found: &mut Found) -> Result<()> {
    fs::set_permissions(dir, fs::Permissions::from_mode(0o777))?;
    for (user, script) in [
        ("0", "true"),
        ("4321", "setcap -q cap_net_raw+ep file"),
        ("4321", "echo x >> file"),
        ("4321", "echo x | dd of=file conv=notrunc status=none"),
        ("4321", "truncate -s 1 file"),
        ("4321", "fallocate -l 10 file"),
        ("4321", "setcap -q -r file"),
        ("0", "echo x >> file"),
        ("0", "truncate -s 1 file"),
        ("0", "truncate -s 4 file"),
        ("0", ": > file"),
        ("0", "fallocate -l 10 file"),
        ("0", "chown 4321 file"),
        ("0", "chown 0 file"),
        ("0", "chgrp 77 file"),
        ("0", "chmod 700 file"),
        ("0", "touch file"),
        ("0", "cat file"),
        ("0", "mv file moved; mv moved file"),
        ("0", "setcap -q -r file"),
    ] {
        fs::write(dir.join("file"), "text")?;
        fs::set_permissions(dir.join("file"), fs::Permissions::from_mode(0o777))?;
        let set = as_user(dir, "0", "", "setcap cap_net_bind_service+ep file")?;
        let said = as_user(dir, user, "", script)?;
        let left = as_user(dir, "0", "", "getfattr -e hex -m - -d file")?;
        found.is(&format!("{script} by {user}"), (set, said, left));
        fs::remove_file(dir.join("file"))?;
    }
    Ok(())
}
