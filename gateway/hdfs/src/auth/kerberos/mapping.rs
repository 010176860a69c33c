//! Maps a principal to a user. A rule that cannot be applied is an error, since skipping it may yield another user.

use super::krb5::{Mapped, Settings};
use super::rule::Rule;

type Result<T> = std::result::Result<T, String>;

const KEY: &str = "auth_to_local";

fn parse(lines: &[String]) -> Result<Vec<Rule<'_>>> {
    let rules = lines.iter().filter(|line| *line != "DEFAULT").map(|line| {
        Rule::parse(line).map_err(|why| format!("invalid {KEY} rule '{line}' in krb5.conf: {why}"))
    });
    rules.collect()
}

/// Returns the user for a principal, at a gateway of `own_realm`. It reads `krb5.conf`, and blocks.
///
/// The rules of the default realm apply first. For a principal of `own_realm`, that realm's rules follow, and then its
/// first component is the user, as in Hadoop.
pub(super) fn local_name(principal: &str, own_realm: &str) -> Result<String> {
    let mut settings = Settings::read()?;
    let own = principal
        .split_once('@')
        .filter(|(_, realm)| *realm == own_realm);
    let mut realms = Vec::from_iter(settings.default_realm());
    realms.extend(own.map(|(_, realm)| realm.to_owned()));
    realms.dedup();
    for realm in realms {
        let lines = settings.values(&["realms", &realm, KEY])?;
        let rules = parse(&lines)?;
        match settings.map(&realm, principal)? {
            Mapped::User(name) => return Ok(name),
            Mapped::NoMatch => {}
            // All rules are valid, so the first match has one of Hadoop's suffixes.
            Mapped::UnknownSyntax => {
                let name = rules.iter().find_map(|rule| rule.apply(principal));
                let name = name.filter(|_| !principal.contains('\\'));
                return name.ok_or_else(|| format!("its {KEY} rule cannot be applied to it"));
            }
        }
    }
    let first = own.and_then(|(name, _)| name.split('/').next());
    first
        .map(str::to_owned)
        .ok_or_else(|| format!("add an {KEY} rule to the default realm in the gateway's krb5.conf"))
}

/// Checks the rules when a gateway starts.
pub(super) fn check_rules(own_realm: &str) -> Result<()> {
    let settings = Settings::read()?;
    for section in ["libdefaults", "realms"] {
        if !settings.values(&[section, KEY])?.is_empty() {
            return Err(format!(
                "{KEY} has no effect directly under [{section}] in krb5.conf: move it between the braces of the \
                 default realm in [realms]"
            ));
        }
    }
    for realm in settings
        .default_realm()
        .as_deref()
        .into_iter()
        .chain([own_realm])
    {
        parse(&settings.values(&["realms", realm, KEY])?)?;
    }
    Ok(())
}
