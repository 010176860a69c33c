//! Adds the hosts of the servers and disks that a message names by number, whichever server has worded it.

use quarry_client::escaped;
use quarry_common::wire::meta::Status;

/// The limit on the hosts that are added to one message.
const HOSTS_MAX: usize = 8;

/// The kinds and numbers in phrases such as "dataserver 2" and "disks 1, 3 and 4".
fn numbered(message: &str) -> Vec<(&str, u64)> {
    let mut found = Vec::new();
    let mut kind = None;
    for word in message.split(' ') {
        let number = word.trim_end_matches([',', ':', ';', '.', ')']).parse();
        match (kind, number) {
            (Some(of), Ok(number)) => {
                found.push((of, number));
                kind = kind.filter(|_| word.ends_with(',') || word.ends_with(char::is_numeric));
            }
            (Some(_), _) if word == "and" && !found.is_empty() => {}
            _ => {
                // The count in "and 3 more".
                found.pop_if(|_| kind.is_some() && word.starts_with("more"));
                let singular = word.trim_start_matches('(').trim_end_matches('s');
                kind = ["disk", "dataserver", "metaserver"]
                    .into_iter()
                    .find(|kind| *kind == singular);
            }
        }
    }
    found
}

fn host_of<'a>(status: &'a Status, kind: &str, number: u64) -> Option<&'a str> {
    if kind == "metaserver" {
        let (_, address) = status
            .metaservers
            .iter()
            .find(|(id, _)| u64::from(id.0) == number)?;
        return Some(address.rsplit_once(':').map_or(address, |(host, _)| host));
    }
    let server = status.servers.iter().find(|server| match kind {
        "disk" => server
            .disks
            .iter()
            .any(|disk| u64::from(disk.disk.0) == number),
        _ => u64::from(server.server.0) == number,
    });
    Some(&server?.host)
}

/// The message, followed by the hosts that it does not name itself.
#[doc(hidden)]
pub fn with_hosts(message: String, status: &Status) -> String {
    let is_part = |letter: char| letter.is_alphanumeric() || "-._[]".contains(letter);
    let mut places = Vec::new();
    for (kind, number) in numbered(&message) {
        let Some(host) = host_of(status, kind, number) else {
            continue;
        };
        let place = format!("{kind} {number} is on {}", escaped(host.as_bytes()));
        let is_named = host.len() > 1
            && message
                .split(|letter| !is_part(letter))
                .any(|word| word == host);
        if !is_named && !places.contains(&place) && places.len() < HOSTS_MAX {
            places.push(place);
        }
    }
    if places.is_empty() {
        return message;
    }
    format!("{message} ({})", places.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_numbers_of_servers_and_disks_are_found() {
        let message = "5 bad replicas on disks 1, 2 and 3 more: dataserver 4 lost 7 of 9 to metaserver 2: 6 left";
        let expected = [
            ("disk", 1),
            ("disk", 2),
            ("dataserver", 4),
            ("metaserver", 2),
        ];
        assert_eq!(numbered(message), expected);
    }
}
