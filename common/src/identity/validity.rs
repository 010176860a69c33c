//! The dates of a certificate, and when they deserve a warning.

use super::credential::Credential;
use super::verify::text_of;
use crate::time::Nanos;
use serde::{Deserialize, Serialize};
use std::time::Duration;

const SECOND: i64 = 1_000_000_000;

/// How long before its expiry a certificate is reported.
const WARN_AHEAD: i64 = 30 * 24 * 3600 * SECOND;

/// How long a renewal may be late before it is reported. A server's certificate is due exactly [`WARN_AHEAD`] before it
/// expires, so without this a healthy cluster would warn at every renewal.
const RENEWAL_GRACE: i64 = 3600 * SECOND;

/// When a certificate expires and when it is renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Validity {
    /// The end of the validity period.
    pub expires_at: Nanos,
    /// When its holder starts to renew it.
    pub renews_at: Nanos,
}

/// The stage of a certificate's life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The certificate needs no renewal yet.
    Valid,
    /// The holder should renew the certificate.
    Due,
    /// The certificate expires within 30 days, and its renewal is late.
    Expiring,
    /// Peers refuse it.
    Expired,
}

impl Validity {
    /// The dates of a certificate that is never renewed.
    pub fn until(expires_at: Nanos) -> Validity {
        Validity {
            expires_at,
            renews_at: Nanos(expires_at.0.saturating_sub(WARN_AHEAD + RENEWAL_GRACE)),
        }
    }

    /// The stage at `now`.
    pub fn stage(self, now: Nanos) -> Stage {
        let expires_at = self.expires_at.0;
        let renews_at = self.renews_at.0;
        let grace = RENEWAL_GRACE.min(expires_at.saturating_sub(renews_at) / 10);
        let late_at = renews_at.saturating_add(grace);
        match now.0 {
            now if now > expires_at => Stage::Expired,
            now if now >= late_at.max(expires_at.saturating_sub(WARN_AHEAD)) => Stage::Expiring,
            now if now >= renews_at => Stage::Due,
            _ => Stage::Valid,
        }
    }

    /// `expires in 3 days` or `expired 2 hours ago`.
    pub fn describe(self, now: Nanos) -> String {
        let distance = text_of(Duration::from_nanos(self.expires_at.0.abs_diff(now.0)));
        if now > self.expires_at {
            format!("expired {distance} ago")
        } else {
            format!("expires in {distance}")
        }
    }

    /// [`Validity::describe`], if the certificate deserves a warning at `now`.
    pub fn warning(self, now: Nanos) -> Option<String> {
        (self.stage(now) >= Stage::Expiring).then(|| self.describe(now))
    }
}

impl Credential {
    /// When the certificate expires and when it is renewed.
    pub fn validity(&self) -> Validity {
        Validity {
            expires_at: self.not_after.into(),
            renews_at: self.renew_at().into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3600 * SECOND;
    const DAY: i64 = 24 * HOUR;

    fn lasting(lifetime: i64) -> Validity {
        Validity {
            expires_at: Nanos(lifetime),
            renews_at: Nanos(lifetime / 3 * 2),
        }
    }

    #[test]
    fn a_warning_comes_30_days_ahead_but_not_before_the_renewal_is_late() {
        for (lifetime, now, stage) in [
            (90 * DAY, 60 * DAY - 1, Stage::Valid),
            (90 * DAY, 60 * DAY, Stage::Due),
            (90 * DAY, 60 * DAY + HOUR - 1, Stage::Due),
            (90 * DAY, 60 * DAY + HOUR, Stage::Expiring),
            (90 * DAY, 90 * DAY, Stage::Expiring),
            (90 * DAY, 90 * DAY + 1, Stage::Expired),
            (365 * DAY, 335 * DAY - 1, Stage::Due),
            (365 * DAY, 335 * DAY, Stage::Expiring),
            (3 * HOUR, HOUR, Stage::Valid),
            (3 * HOUR, 2 * HOUR + HOUR / 10, Stage::Expiring),
        ] {
            let found = lasting(lifetime).stage(Nanos(now));
            assert_eq!(found, stage, "{now} of {lifetime}");
        }
    }

    #[test]
    fn a_warning_states_the_time_left() {
        let warning = |day| Validity::until(Nanos(90 * DAY)).warning(Nanos(day * DAY));
        assert_eq!(warning(59), None);
        assert_eq!(warning(60).unwrap(), "expires in 30 days");
        assert_eq!(warning(91).unwrap(), "expired 1 day ago");
    }
}
