//! Login links and browser sessions. Both are random tokens that exist only in this process's memory.

use crate::connections::Principal;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// How long a link is valid.
pub const LINK_LIFE: Duration = Duration::from_secs(5 * 60);

/// How long a session lasts.
pub const SESSION_LIFE: Duration = Duration::from_secs(12 * 3600);

/// The links, and the sessions, of one user. A further one replaces that user's oldest.
const PER_USER_MAX: usize = 32;

/// The links, and the sessions, of all users. A further one replaces the oldest.
const TOKENS_MAX: usize = 4_096;

/// Valid tokens, each with its user and expiry. The hash is keyed, so the time of a lookup reveals nothing of a token.
#[derive(Default)]
struct Tokens(HashMap<String, (Principal, Instant)>);

impl Tokens {
    fn add(&mut self, token: String, user: Principal, now: Instant, life: Duration) {
        self.0.retain(|_, (_, until)| now < *until);
        self.make_space(PER_USER_MAX, |other| other.name == user.name);
        self.make_space(TOKENS_MAX, |_| true);
        self.0.insert(token, (user, now + life));
    }

    fn make_space(&mut self, limit: usize, counts: impl Fn(&Principal) -> bool) {
        let counted = self.0.iter().filter(|(_, (user, _))| counts(user));
        let counted: Vec<(Instant, &String)> =
            counted.map(|(token, (_, until))| (*until, token)).collect();
        let oldest = counted.iter().min().filter(|_| counted.len() >= limit);
        if let Some(token) = oldest.map(|(_, token)| String::clone(token)) {
            self.0.remove(&token);
        }
    }

    fn get(&self, token: &str, now: Instant) -> Option<Principal> {
        let (user, until) = self.0.get(token)?;
        (now < *until).then(|| user.clone())
    }
}

/// The links that have not been used, and the sessions.
#[derive(Default)]
pub struct Logins {
    links: Tokens,
    sessions: Tokens,
}

impl Logins {
    pub fn add_link(&mut self, token: String, user: Principal, now: Instant) {
        self.links.add(token, user, now, LINK_LIFE);
    }

    /// Uses up a link, and starts a session for its user.
    pub fn log_in(&mut self, link: &str, session: String, now: Instant) -> Option<Principal> {
        let user = self.links.get(link, now)?;
        self.links.0.remove(link);
        self.sessions.add(session, user.clone(), now, SESSION_LIFE);
        Some(user)
    }

    pub fn user_of(&self, session: &str, now: Instant) -> Option<Principal> {
        self.sessions.get(session, now)
    }

    pub fn log_out(&mut self, session: &str) {
        self.sessions.0.remove(session);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::time::Nanos;

    fn user(name: &str) -> Principal {
        Principal {
            name: name.to_owned(),
            issued: Nanos(1),
            was_admin: false,
        }
    }

    #[test]
    fn a_link_works_once_and_is_no_session() {
        let (mut logins, now) = (Logins::default(), Instant::now());
        logins.add_link("link".into(), user("anna"), now);
        assert_eq!(logins.user_of("link", now), None);
        assert_eq!(logins.log_in("link", "one".into(), now), Some(user("anna")));
        assert_eq!(logins.log_in("link", "two".into(), now), None);
        assert_eq!(logins.log_in("one", "two".into(), now), None);
        assert_eq!(logins.user_of("two", now), None);
        assert_eq!(logins.user_of("one", now), Some(user("anna")));
        logins.log_out("one");
        assert_eq!(logins.user_of("one", now), None);
    }

    #[test]
    fn links_and_sessions_expire() {
        let (mut logins, now) = (Logins::default(), Instant::now());
        logins.add_link("link".into(), user("anna"), now);
        assert_eq!(logins.log_in("link", "late".into(), now + LINK_LIFE), None);
        assert!(logins.log_in("link", "session".into(), now).is_some());
        assert!(logins.user_of("session", now + SESSION_LIFE / 2).is_some());
        assert_eq!(logins.user_of("session", now + SESSION_LIFE), None);
    }

    #[test]
    fn one_user_displaces_only_their_own_links_and_all_are_bounded() {
        let (mut logins, start) = (Logins::default(), Instant::now());
        let at = |step: usize| start + Duration::from_micros(step as u64);
        logins.add_link("first".into(), user("anna"), start);
        for step in 1..=100 {
            logins.add_link(step.to_string(), user("bob"), at(step));
        }
        assert_eq!(logins.links.0.len(), 1 + PER_USER_MAX);
        for (token, is_kept) in [("first", true), ("1", false), ("100", true)] {
            assert_eq!(logins.links.get(token, start).is_some(), is_kept, "{token}");
        }
        for step in logins.links.0.len()..TOKENS_MAX {
            let name = format!("user{step}");
            let entry = (user(&name), at(step) + LINK_LIFE);
            logins.links.0.insert(name, entry);
        }
        logins.add_link("last".into(), user("carl"), start);
        assert_eq!(logins.links.0.len(), TOKENS_MAX);
        assert_eq!(logins.links.get("first", start), None);
    }
}
