//! Checks the socket buffers and open-file limits of this machine and of the servers.

use super::probe::{Probe, reached};
use super::report::{Check, Finding, THIS_MACHINE, or_ok};
use crate::text::format::{counted, grouped, human};
use quarry_common::net::BUFFER_LEN;
use rustix::net::{AddressFamily, SocketType, sockopt};
use rustix::process::{Resource, getrlimit};

/// The open-file limit below which a dataserver accepts fewer than its usual 4,096 TCP connections.
const OPEN_FILES_MIN: u64 = 16_384;

/// The findings about the limits that apply to processes which are started from this session.
pub fn of_this_machine() -> Vec<Finding> {
    let buffers = match unprivileged_buffer_len() {
        Ok(len) => local_buffers(len),
        Err(error) => Finding::problem(
            Check::SocketBuffers,
            format!("cannot open a UDP socket: {error}"),
            "allow UDP sockets in the sandbox or container that runs quarry",
        ),
    };
    // Servers and gateways raise their soft limit to the hard one.
    let files = local_files(getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX));
    vec![buffers.about(THIS_MACHINE), files.about(THIS_MACHINE)]
}

/// The buffers that a process gets without privileges. The sysctls are not readable in every network namespace.
fn unprivileged_buffer_len() -> rustix::io::Result<u64> {
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::DGRAM, None)?;
    sockopt::set_socket_recv_buffer_size(&socket, BUFFER_LEN)?;
    sockopt::set_socket_send_buffer_size(&socket, BUFFER_LEN)?;
    let received = sockopt::socket_recv_buffer_size(&socket)?;
    // The kernel reports twice the granted size.
    Ok(received.min(sockopt::socket_send_buffer_size(&socket)?) as u64 / 2)
}

fn raise_buffers() -> String {
    format!(
        "run 'sysctl -w net.core.rmem_max={BUFFER_LEN} net.core.wmem_max={BUFFER_LEN}' as root, and keep both \
         settings in a file in /etc/sysctl.d"
    )
}

fn local_buffers(len: u64) -> Finding {
    let granted = human(len);
    let wanted = human(BUFFER_LEN as u64);
    if len >= BUFFER_LEN as u64 {
        return Finding::ok(
            Check::SocketBuffers,
            format!("UDP buffers of {wanted} are allowed"),
        );
    }
    let message = format!(
        "processes that do not run as root get UDP buffers of {granted} instead of {wanted}, so their transfers lose \
         packets and are slow"
    );
    Finding::warning(Check::SocketBuffers, message, raise_buffers())
}

fn local_files(limit: u64) -> Finding {
    let message = match limit {
        u64::MAX => "there is no hard limit on open files".to_owned(),
        _ => format!("the hard limit is {} open files", grouped(limit)),
    };
    if limit >= OPEN_FILES_MIN {
        return Finding::ok(Check::FileLimits, message);
    }
    let message = format!(
        "{message}, but a server or gateway needs {}",
        grouped(OPEN_FILES_MIN)
    );
    let remedy = "raise 'nofile' in /etc/security/limits.conf and log in again; for a container, raise its ulimit";
    Finding::warning(Check::FileLimits, message, remedy)
}

/// The findings about the limits under which the servers run. Servers of release 0.1.0 do not report theirs.
pub fn of_servers(probes: &[Probe]) -> Vec<Finding> {
    let mut buffers = Vec::new();
    let mut files = Vec::new();
    let mut unknown = Vec::new();
    let mut count = 0;
    for (server, seen) in reached(probes) {
        let Some(limits) = seen.limits else {
            unknown.extend([Check::SocketBuffers, Check::FileLimits].map(|check| {
                let remedy = "run 'quarry doctor --local' on its machine, or upgrade it";
                Finding::skipped(check, "its release does not report limits", remedy).about(server)
            }));
            continue;
        };
        count += 1;
        if limits.socket_buffer_len < BUFFER_LEN as u64 {
            let message = format!(
                "its UDP buffers have {} instead of {}, so transfers lose packets and are slow",
                human(limits.socket_buffer_len),
                human(BUFFER_LEN as u64)
            );
            let remedy = format!(
                "on its machine, {}; then restart the server",
                raise_buffers()
            );
            buffers.push(Finding::warning(Check::SocketBuffers, message, remedy).about(server));
        }
        if limits.open_files_max < OPEN_FILES_MIN {
            let message = format!(
                "it may open only {} files, and needs {} under load",
                grouped(limits.open_files_max),
                grouped(OPEN_FILES_MIN)
            );
            let remedy = "raise LimitNOFILE in its systemd unit, or 'ulimit -n' where it starts, and restart it";
            files.push(Finding::warning(Check::FileLimits, message, remedy).about(server));
        }
    }
    if count == 0 {
        return unknown;
    }
    let servers = counted(count, "server", "servers");
    let enough_buffers = format!("{servers}: UDP buffers have {}", human(BUFFER_LEN as u64));
    let enough_files = format!(
        "{servers}: the limit is at least {}",
        grouped(OPEN_FILES_MIN)
    );
    [
        or_ok(buffers, Check::SocketBuffers, enough_buffers),
        or_ok(files, Check::FileLimits, enough_files),
        unknown,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::super::report::Status;
    use super::*;
    use quarry_common::net::ProcessLimits;

    #[test]
    fn the_usual_kernel_defaults_are_reported() {
        assert_eq!(local_buffers(212_992).status, Status::Warning);
        assert_eq!(local_buffers(4 << 20).status, Status::Ok);
        assert_eq!(local_files(4_096).status, Status::Warning);
        assert_eq!(local_files(524_288).status, Status::Ok);
    }

    #[test]
    fn each_server_is_judged_by_its_own_limits() {
        let small = ProcessLimits {
            socket_buffer_len: 212_992,
            open_files_max: OPEN_FILES_MIN,
        };
        let found = of_servers(&[
            Probe::sample(1, |_| {}),
            Probe::sample(2, |seen| seen.limits = Some(small)),
            Probe::sample(3, |seen| seen.limits = None),
        ]);
        let found = found.iter();
        let found = found.map(|one| (one.check, one.status, one.subject.as_deref()));
        let (second, third) = ("dataserver 2 (data-2:7420)", "dataserver 3 (data-3:7420)");
        let expected = [
            (Check::SocketBuffers, Status::Warning, Some(second)),
            (Check::FileLimits, Status::Ok, None),
            (Check::SocketBuffers, Status::Skipped, Some(third)),
            (Check::FileLimits, Status::Skipped, Some(third)),
        ];
        assert_eq!(found.collect::<Vec<_>>(), expected);
    }
}
