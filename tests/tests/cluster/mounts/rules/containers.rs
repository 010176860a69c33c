//! Privileges that only the kernel knows about: capabilities, user namespaces, id-mapped mounts and overlays.

use super::Found;
use super::rights::as_user;
use anyhow::{Context, Result, ensure};
use quarry_tests::mounts::require_linux;
use rustix::mount::{OpenTreeFlags, open_tree};
use std::fs::{self, File};
use std::io::Read;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// The host's user id for root in the container.
const FIRST_ID: u32 = 100_000;

/// Typical steps of a package manager and a service. The owner of `foreign` is not mapped into the container.
const SCRIPTS: [&str; 14] = [
    "mkdir -m 700 data && chown 70:70 data && echo x > data/roots",
    "user 'echo x > data/own && mv data/roots data/moved'",
    "user 'echo x >> data/moved; chmod 777 data/moved; touch new; chown 0 data/own'",
    "chmod 4755 data/own && touch -d 2001-01-01 data/own && ln data/own link",
    "echo x >> link",
    "setcap cap_net_raw+ep link && getcap link",
    "setfattr -n trusted.a link; mknod null c 1 3; mknod whiteout c 0 0",
    "mkdir logs && chown 70:4 logs && chmod 2755 logs && setfacl -m g:5:rx logs",
    "user 'touch logs/new; chmod 2755 logs/new; setfacl -m g:6:rx logs'; getfacl -n logs",
    "mkdir -m 1777 tmp && touch tmp/roots && user 'touch tmp/own; rm -f tmp/roots'; rm tmp/own",
    "cat foreign/file; echo x >> foreign/file; rm -f foreign/file; touch foreign/new",
    "chmod 777 foreign; chown 0 foreign; setfacl -m u:0:rwx foreign",
    "mkdir out && tar c data logs | tar xp -C out",
    "rm -r data out",
];

/// Runs a script as an unprivileged user.
const USER: &str =
    r#"user() { setpriv --reuid 70 --regid 70 --clear-groups --inh-caps -all sh -c "$1"; }"#;

const LIST: &str = "find . -printf '%p %y %m %U:%G\\n' | sort";

/// A user namespace with 65,536 users, and the process that holds it.
struct Namespace(Child);

impl Namespace {
    fn new() -> Result<Namespace> {
        let mut command = Command::new("unshare");
        command.args(["--user", "sh", "-c", "echo; read end"]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut holder = command.spawn()?;
        holder
            .stdout
            .take()
            .context("piped")?
            .read_exact(&mut [0])?;
        for map in ["uid_map", "gid_map"] {
            let path = format!("/proc/{}/{map}", holder.id());
            fs::write(path, format!("0 {FIRST_ID} 65536"))?;
        }
        Ok(Namespace(holder))
    }

    /// The command prefix that runs a program as root of the namespace.
    fn enter(&self) -> String {
        format!("nsenter --user --target {}", self.0.id())
    }

    /// A detached id-mapped mount of a directory, in which root's files belong to root of the namespace.
    fn map(&self, dir: &Path) -> Result<OwnedFd> {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let tree = open_tree(rustix::fs::CWD, dir, flags)?;
        let users = File::open(format!("/proc/{}/ns/user", self.0.id()))?;
        let attr = libc::mount_attr {
            attr_set: libc::MOUNT_ATTR_IDMAP,
            attr_clr: 0,
            propagation: 0,
            userns_fd: users.as_raw_fd().try_into()?,
        };
        // SAFETY: the call only reads a string and a structure of the given length.
        let done = unsafe {
            libc::syscall(
                libc::SYS_mount_setattr,
                tree.as_raw_fd(),
                c"".as_ptr(),
                libc::AT_EMPTY_PATH,
                &attr,
                size_of_val(&attr),
            )
        };
        ensure!(done == 0, "{}", std::io::Error::last_os_error());
        Ok(tree)
    }

    fn end(mut self) -> Result<()> {
        // `wait` closes its standard input.
        self.0.wait()?;
        Ok(())
    }
}

/// The output of a script that runs under `command`.
fn under(command: &str, dir: &Path, script: &str) -> Result<String> {
    let all = format!("{command} sh <<'END'\n{USER}\n{script}\nEND");
    as_user(dir, "0", "", &all)
}

/// Runs all scripts on a directory through the path `seen`, and records their effects.
fn run_scripts(command: &str, dir: &Path, seen: &Path, found: &mut Found) -> Result<()> {
    let foreign =
        "mkdir foreign && install -m 600 /dev/null foreign/file && chown -R 70000:70000 foreign";
    as_user(dir, "0", "", foreign)?;
    for script in SCRIPTS {
        let said = under(command, seen, script)?;
        found.is(script, (said, as_user(dir, "0", "", LIST)?));
    }
    ensure!(dir.join("link").exists(), "{}", found.0);
    Ok(())
}

pub fn capable_user(dir: &Path, found: &mut Found) -> Result<()> {
    let some = "+chown,+dac_override,+fowner,+fsetid,+setfcap";
    let command = format!(
        "setpriv --reuid 70 --regid 70 --clear-groups --inh-caps {some},+setgid --ambient-caps {some},+setgid"
    );
    run_scripts(&command, dir, dir, found)
}

pub fn user_namespace(dir: &Path, found: &mut Found) -> Result<()> {
    let namespace = Namespace::new()?;
    chown(dir, Some(FIRST_ID), Some(FIRST_ID))?;
    run_scripts(&namespace.enter(), dir, dir, found)?;
    namespace.end()
}

pub fn id_mapped(dir: &Path, found: &mut Found) -> Result<()> {
    require_linux(6, 12)?;
    let namespace = Namespace::new()?;
    let tree = namespace.map(dir)?;
    let seen = format!("/proc/{}/fd/{}", std::process::id(), tree.as_raw_fd());
    run_scripts(&namespace.enter(), dir, Path::new(&seen), found)?;
    namespace.end()
}

/// All layers are on this file system. The kernel changes them with the mounter's credentials, for an unprivileged
/// user.
pub fn overlay(dir: &Path, found: &mut Found) -> Result<()> {
    let namespace = Namespace::new()?;
    fs::set_permissions(dir, fs::Permissions::from_mode(0o777))?;
    let rootless = namespace.enter();
    for (name, command, option) in [("root", "", ""), ("rootless", &rootless, "userxattr,")] {
        let script = format!(
            "set -e; mkdir {name}; cd {name}; mkdir -p lower/home/dir upper work all
             (cd lower/home; seq 3 | tee a b dir/c program; chown -R 70:70 .)
             mount -t overlay -o {option}lowerdir=lower,upperdir=upper,workdir=work overlay all; cd all/home
             user 'rm a && echo new > a && rm -r dir && mkdir dir && mv b dir && chmod 4755 program && echo more >> program'
             cat a dir/b program; {LIST}"
        );
        let said = under(&format!("{command} unshare --mount"), dir, &script)?;
        ensure!(said.starts_with("Some(0)"), "{name}: {said}");
        found.is(name, said);
    }
    namespace.end()
}
