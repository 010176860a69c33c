//! Checks the paths from this machine to the servers: UDP, TCP and the MTU.

use super::probe::{ETHERNET_MTU, Failure, Probe, Server, reached};
use super::report::{Check, Finding, or_ok};
use crate::text::format::counted;
use quarry_common::net::PathMtu;
use quarry_common::wire::meta::Liveness;
use quarry_common::{Code, Error};

/// The IPv4 packet that holds the smallest datagram which QUIC requires of a path.
const QUIC_MTU_MIN: u32 = 1_228;

/// The findings about all paths.
pub fn check(probes: &[Probe]) -> Vec<Finding> {
    [udp(probes), tcp(probes), mtu(probes)].concat()
}

fn port(server: &Server) -> &str {
    server.address.rsplit(':').next().unwrap_or_default()
}

fn udp(probes: &[Probe]) -> Vec<Finding> {
    let failed = probes.iter().filter_map(|probe| {
        let (message, remedy) = explain(&probe.server, probe.handshake.as_ref().err()?);
        Some(Finding::problem(Check::Udp, message, remedy).about(&probe.server))
    });
    let slowest = reached(probes).map(|(_, seen)| seen.round_trip).max();
    let message = format!(
        "reached {}; the longest round trip is {:.1} ms",
        counted(probes.len() as u64, "server", "servers"),
        slowest.unwrap_or_default().as_secs_f64() * 1_000.0
    );
    or_ok(failed.collect(), Check::Udp, message)
}

/// The message and the remedy for a failed handshake. The leader's view tells a firewall from a stopped server.
fn explain(server: &Server, failure: &Failure) -> (String, String) {
    let role = server.role;
    let port = port(server);
    let firewall = format!("allow {port}/udp from this machine in every firewall on the path");
    let symptom = match failure {
        Failure::Closed => "its UDP port is closed".to_owned(),
        Failure::Silent => "no reply over UDP".to_owned(),
        Failure::Unroutable(error) => format!("UDP packets cannot be delivered ({error})"),
        Failure::Unresolved(why) => {
            let remedy =
                "add the name to DNS or to this machine's /etc/hosts, or correct the address";
            return (format!("its name does not resolve ({why})"), remedy.into());
        }
        Failure::Stalled => {
            let message = "the handshake does not finish";
            let remedy = "see 'path-mtu'; then check the MTU and packet loss of the return path, and the server's log";
            return (message.into(), remedy.into());
        }
        Failure::Refused(error) => return (cause(error).into(), refusal_remedy(error).into()),
    };
    match server.liveness {
        Liveness::Up => (
            format!("{symptom}, although the leader hears from it"),
            format!("{firewall}, and check that this address leads to the server from here"),
        ),
        Liveness::Down => (
            format!("{symptom}, and the leader does not hear from it either"),
            format!(
                "start the server and read its log; if it is gone for good, run 'quarry {role} remove ID'"
            ),
        ),
        Liveness::Unknown => (
            symptom,
            format!("start the server; if it is running, {firewall}"),
        ),
    }
}

/// The text of a connection error without the server's name and address, which the subject has.
fn cause(error: &Error) -> &str {
    let rest = error.text.strip_prefix("connect to ");
    let cause = rest.and_then(|rest| rest.split_once(": "));
    cause.map_or(error.text.as_str(), |(_, cause)| cause)
}

fn refusal_remedy(error: &Error) -> &'static str {
    match error.code {
        Code::OtherServer => {
            "correct the address in the client file, or the 'advertise' setting of a dataserver"
        }
        Code::WrongRole => "get a new client file from an admin ('quarry user renew NAME')",
        Code::Overloaded => "try again later, and look for a client that opens many connections",
        Code::TooNew => "install the servers' release on this machine",
        _ => {
            "compare 'date -u' on both machines and set the clocks with NTP; check that the client file is this \
             cluster's; replace an expired certificate with 'quarry cert issue'"
        }
    }
}

fn tcp(probes: &[Probe]) -> Vec<Finding> {
    let tried = probes.iter().filter(|probe| probe.tcp.is_some()).count();
    if tried == 0 {
        return Vec::new();
    }
    let failed = probes.iter().filter_map(|probe| {
        let error = probe.tcp.as_ref()?.as_ref().err()?;
        let message = format!("TCP fails, so large reads use QUIC and are slower: {error}");
        let remedy = format!(
            "allow {}/tcp from this machine, and check in the server's log that the port is not in use",
            port(&probe.server)
        );
        Some(Finding::warning(Check::Tcp, message, remedy).about(&probe.server))
    });
    let tried = counted(tried as u64, "dataserver", "dataservers");
    or_ok(failed.collect(), Check::Tcp, format!("reached {tried}"))
}

fn mtu(probes: &[Probe]) -> Vec<Finding> {
    let sizes = || probes.iter().filter_map(|probe| Some(probe.mtu?.measured));
    let (Some(least), Some(most)) = (sizes().min(), sizes().max()) else {
        return vec![Finding::unanswered(Check::PathMtu)];
    };
    let findings = probes.iter().filter_map(|probe| {
        let finding = match (probe.mtu, &probe.handshake) {
            (Some(mtu), _) => narrow_path(mtu)?,
            (None, Ok(_)) => Finding::skipped(
                Check::PathMtu,
                "it completed a handshake, but did not reply to probes",
                "run 'quarry doctor' again, and look for a firewall that drops unknown QUIC versions",
            ),
            (None, Err(_)) => return None,
        };
        Some(finding.about(&probe.server))
    });
    let message = if least == most {
        format!("packets of {least} bytes arrive")
    } else {
        format!("packets of {least} bytes arrive, and of {most} at some servers")
    };
    or_ok(findings.collect(), Check::PathMtu, message)
}

fn narrow_path(PathMtu { route, measured }: PathMtu) -> Option<Finding> {
    if route < QUIC_MTU_MIN {
        let message = format!("the path's MTU of {route} bytes is too small for QUIC");
        let remedy = "raise the MTU of the interface or tunnel to at least 1280";
        return Some(Finding::problem(Check::PathMtu, message, remedy));
    }
    if measured == route {
        return None;
    }
    let dropped = format!(
        "the route's MTU is {route}, but packets above {measured} bytes are silently dropped"
    );
    let lower = format!("lower the MTU at both ends ('ip link set DEVICE mtu {measured}')");
    Some(if measured < ETHERNET_MTU {
        Finding::problem(
            Check::PathMtu,
            format!("{dropped}, so connections stall"),
            format!("{lower}, or let the path's ICMP 'packet too big' errors through"),
        )
    } else {
        Finding::warning(
            Check::PathMtu,
            format!("{dropped}, so TCP reads can stall and fall back to QUIC"),
            format!("enable jumbo frames on every switch and on the server, or {lower}"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::super::report::Status;
    use super::*;

    #[test]
    fn the_leaders_view_chooses_between_the_firewall_and_a_restart() {
        for (liveness, blames_firewall, asks_for_start) in [
            (Liveness::Up, true, false),
            (Liveness::Down, false, true),
            (Liveness::Unknown, true, true),
        ] {
            let mut silent = Probe::failed(2, Failure::Silent);
            silent.server.liveness = liveness;
            let found = udp(&[Probe::sample(1, |_| {}), silent]);
            assert_eq!(found.len(), 1);
            assert_eq!(
                found[0].subject.as_deref(),
                Some("dataserver 2 (data-2:7420)")
            );
            let remedy = found[0].remedy.as_deref().unwrap();
            assert_eq!(remedy.contains("allow 7420/udp"), blames_firewall);
            assert_eq!(remedy.contains("start the server"), asks_for_start);
        }
    }

    #[test]
    fn a_small_mtu_is_a_finding_only_if_the_kernel_does_not_know_it() {
        for (route, measured, status) in [
            (1_500, 1_500, None),
            (1_420, 1_420, None),
            (1_500, 1_420, Some(Status::Problem)),
            (9_000, 1_420, Some(Status::Problem)),
            (9_000, 1_500, Some(Status::Warning)),
            (1_000, 1_000, Some(Status::Problem)),
        ] {
            let found = narrow_path(PathMtu { route, measured });
            assert_eq!(found.map(|one| one.status), status, "{route} {measured}");
        }
    }

    #[test]
    fn no_check_passes_without_a_reply() {
        let found = check(&[Probe::failed(1, Failure::Closed)]);
        let found: Vec<_> = found.iter().map(|one| (one.check, one.status)).collect();
        let expected = [
            (Check::Udp, Status::Problem),
            (Check::PathMtu, Status::Skipped),
        ];
        assert_eq!(found, expected);
    }
}
