//! The complete settings of a mount. Programs build [`MountOptions`] as a literal, so it cannot
//! grow, and newer options live here.

use super::{MountOptions, seconds};
use quarry_monitor::http::parse_listen;
use std::net::SocketAddr;
use std::time::Duration;

/// How long a change waits for others with plain `-o writeback`.
const WRITEBACK_DELAY: Duration = Duration::from_millis(100);

/// The longest delay, which also bounds the work that a crash can lose.
const WRITEBACK_DELAY_MAX: Duration = Duration::from_secs(60);

/// All settings of a mount.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MountSettings {
    /// The basic options.
    pub options: MountOptions,
    /// Answer changes in delegated directories at once, and start to commit them after this delay.
    /// Closing a file there does not make it durable. Default: off.
    pub writeback: Option<Duration>,
    /// Serve Prometheus metrics and health checks over HTTP on this address. Default: off.
    pub metrics_listen: Option<SocketAddr>,
    /// Keep file handles and directory positions valid for an NFS server. Default: off.
    pub export: bool,
    /// Save round trips to a faraway cluster. Small files are first stored with their metadata, and a chmod(2) or chown(2)
    /// that changes nothing in a new file is not sent. Default: off.
    pub distant: bool,
    /// The options for SELinux, such as `context=…`, which the kernel applies. Default: none.
    pub contexts: Vec<String>,
}

impl From<MountOptions> for MountSettings {
    fn from(options: MountOptions) -> MountSettings {
        MountSettings {
            options,
            writeback: None,
            metrics_listen: None,
            export: false,
            distant: false,
            contexts: Vec::new(),
        }
    }
}

impl MountSettings {
    /// Applies an `-o` list, such as `writeback,timeout=30`.
    ///
    /// # Errors
    /// An option is unknown or invalid. The message lists the accepted forms.
    pub fn add(&mut self, list: &str) -> Result<(), String> {
        // The categories of a context are separated by commas, within quotes.
        let mut is_quoted = false;
        let ends_option = |letter| {
            is_quoted ^= letter == '"' && list.contains("context=\"");
            letter == ',' && !is_quoted
        };
        for option in list.split(ends_option) {
            match (option, option.split_once('=')) {
                ("writeback", _) => self.writeback = Some(WRITEBACK_DELAY),
                ("export", _) => {
                    self.export = true;
                    self.options.add("containers")?;
                    // An NFS server would confirm a commit of writes that were lost with an earlier mount.
                    self.options.sync.get_or_insert(true);
                }
                (_, Some(("context" | "fscontext" | "defcontext" | "rootcontext", label))) => {
                    if label.is_empty() || label.matches('"').count() % 2 == 1 {
                        return Err(format!(
                            "mount option '{option}': expected an SELinux context"
                        ));
                    }
                    self.contexts.push(option.to_owned());
                }
                // Shown in /proc/mounts, and passed back on a remount.
                ("seclabel", _) => {}
                ("nowriteback", _) => self.writeback = None,
                ("distant" | "nodistant", _) => self.distant = option == "distant",
                (_, Some(("writeback", text))) => {
                    self.writeback = Some(writeback_delay(option, text)?);
                }
                (_, Some(("metrics_listen" | "metrics-listen", text))) => {
                    let address = parse_listen(text);
                    let named = |error| format!("mount option 'metrics_listen': {error}");
                    self.metrics_listen = Some(address.map_err(named)?);
                }
                _ => self.options.add(option)?,
            }
        }
        Ok(())
    }
}

fn writeback_delay(option: &str, text: &str) -> Result<Duration, String> {
    match seconds(option, text)? {
        // A zero more likely means "off" than "without delay".
        delay if delay.is_zero() => Err(format!(
            "mount option '{option}': the delay must not be zero; 'nowriteback' turns the option off"
        )),
        delay if delay > WRITEBACK_DELAY_MAX => Err(format!(
            "mount option '{option}': the maximum delay is {} seconds",
            WRITEBACK_DELAY_MAX.as_secs()
        )),
        delay => Ok(delay),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(list: &str) -> Result<MountSettings, String> {
        let mut settings = MountSettings::default();
        settings.add(list).map(|()| settings)
    }

    #[test]
    fn writeback_is_off_unless_it_is_named() {
        let delay = |list| parsed(list).unwrap().writeback;
        assert_eq!(delay("defaults,,async"), None);
        assert_eq!(delay("writeback"), Some(WRITEBACK_DELAY));
        assert_eq!(delay("writeback=2s"), Some(Duration::from_secs(2)));
        assert_eq!(delay("writeback,nowriteback"), None);
        assert!(parsed("writeback,noatime").unwrap().options.no_atime);
        for (list, cause) in [
            ("writeback=0", "nowriteback"),
            ("writeback=5min", "60 seconds"),
            ("writeback=on", "invalid duration 'on'"),
            ("write_back", "writeback[=SECONDS]"),
        ] {
            let error = parsed(list).unwrap_err();
            assert!(error.contains(cause), "{list}: {error}");
        }
    }
}
