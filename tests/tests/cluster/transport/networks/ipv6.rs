//! Servers and clients work on a host without IPv6, with the generated configuration and the defaults.

use super::{isolate, put_and_get};
use anyhow::{Result, ensure};
use quarry_tests::cluster::Dev;
use quarry_tests::processes::Processes;
use quarry_tests::run::{ok, tool};
use std::net::UdpSocket;

/// Makes `socket(AF_INET6, ...)` fail in this thread and all that it starts, as on a kernel with `ipv6.disable=1`.
fn remove_ipv6_sockets() -> Result<()> {
    use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W, seccomp_data};
    let step = |code: u32, k: u32, jf: u8| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    };
    let load = |offset: usize| step(BPF_LD | BPF_W | BPF_ABS, offset as u32, 0);
    let skip_unless = |value: u32, steps: u8| step(BPF_JMP | BPF_JEQ | BPF_K, value, steps);
    let answer = |action: u32| step(BPF_RET | BPF_K, action, 0);
    let mut filter = [
        load(std::mem::offset_of!(seccomp_data, nr)),
        skip_unless(libc::SYS_socket as u32, 3),
        load(std::mem::offset_of!(seccomp_data, args)),
        skip_unless(libc::AF_INET6 as u32, 1),
        answer(libc::SECCOMP_RET_ERRNO | libc::EAFNOSUPPORT as u32),
        answer(libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog {
        len: filter.len() as u16,
        filter: filter.as_mut_ptr(),
    };
    let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
    // SAFETY: `program` and its filter outlive the call, which copies them.
    let set = unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) };
    ensure!(set == 0, "seccomp: {}", std::io::Error::last_os_error());
    Ok(())
}

fn clusters_work() -> Result<()> {
    ensure!(UdpSocket::bind("[::1]:0").is_err(), "IPv6 still works");
    let scratch = tempfile::tempdir()?;
    let hosts = scratch.path().join("hosts");
    std::fs::write(&hosts, "::1 here\n127.0.0.1 here\n")?;
    tool(
        "mount",
        ["--bind".as_ref(), hosts.as_os_str(), "/etc/hosts".as_ref()],
    )?;
    let addresses = [7410, 7421, 7422].map(|port| format!("here:{port}"));
    let mut cluster = Processes::init(&scratch.path().join("cluster"), &addresses, None)?;
    let config = std::fs::read_to_string(cluster.folder("metaserver-1").join("metaserver.toml"))?;
    ensure!(config.contains("listen = \"[::]:7410\""), "{config}");
    cluster.start_all(2)?;
    put_and_get(&cluster, "/file")?;
    drop(cluster);

    let dev = Dev::start(&scratch.path().join("dev"), 1)?;
    ok(&mut dev.quarry(["mkdir", "/dir"])).map(drop)
}

#[test]
fn clusters_work_where_ipv6_is_switched_off() -> Result<()> {
    isolate()?;
    std::fs::write("/proc/sys/net/ipv6/conf/all/disable_ipv6", "1")?;
    clusters_work()
}

#[test]
fn clusters_work_where_the_kernel_has_no_ipv6() -> Result<()> {
    isolate()?;
    remove_ipv6_sockets()?;
    clusters_work()
}
