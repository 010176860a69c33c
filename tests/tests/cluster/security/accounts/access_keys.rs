//! Admins manage access keys, and their secrets reach only those who may act as their users.

use super::Site;
use anyhow::{Context, Result, ensure};
use quarry_common::Code;
use serde_json::{Value, json};

/// The access keys that `user key list` shows to a client file.
fn listed(site: &Site, label: &str) -> Result<Vec<Value>> {
    let list = site.json(label, "user key list")?;
    let keys = list.as_array().context("the list is an array")?;
    ensure!(
        keys.iter().all(|key| key.get("secret_key").is_none()),
        "{list}"
    );
    Ok(keys.iter().map(|key| key["access_key"].clone()).collect())
}

#[test]
fn only_admins_and_gateways_learn_the_secrets_of_access_keys() -> Result<()> {
    let site = Site::start(1, 1)?;
    site.add("anna", "")?;
    site.add("boss", "--admin")?;
    site.add("web", "--gateway")?;
    let annas = site.json("admin", "user key add anna")?;
    let bosses = site.json("admin", "user key add boss")?;
    let (annas_id, bosses_id) = (annas["access_key"].clone(), bosses["access_key"].clone());
    ensure!(annas["secret_key"] != bosses["secret_key"]);

    ensure!(listed(&site, "admin")? == [annas_id.clone(), bosses_id.clone()]);
    ensure!(listed(&site, "anna")? == std::slice::from_ref(&annas_id));
    site.refuses("anna", "user key list boss", "quarry-admin")?;
    site.refuses("anna", "user key add anna", "quarry-admin")?;
    site.refuses("admin", "user key add nobody", "no user 'nobody'")?;

    let (anna, gateway) = (site.connect("anna")?, site.connect("web")?);
    let refused = site.runtime.block_on(anna.keyring(None)).err();
    ensure!(refused.map(|error| error.code) == Some(Code::NotPermitted));
    let keyring = |known: Option<u64>| site.runtime.block_on(gateway.keyring(known));
    let first = keyring(None)?.context("there is no keyring")?;
    ensure!(first.keys.len() == 2);
    for (key, secret) in &first.keys {
        let secret = json!(secret.as_ref().map(|secret| &secret.0));
        match key.user.as_str() {
            "anna" => ensure!(secret.is_string() && secret == annas["secret_key"]),
            _ => ensure!(secret.is_null(), "a gateway got the secret of an admin"),
        }
    }
    ensure!(keyring(Some(first.changes))?.is_none());

    let id = annas_id.as_str().context("the key is text")?;
    site.refuses(
        "admin",
        &format!("user key remove boss {id}"),
        "has no access key",
    )?;
    site.run("admin", &format!("user key remove anna {id}"))?;
    let second = keyring(Some(first.changes))?.context("the removal was not reported")?;
    ensure!(second.keys.len() == 1);
    ensure!(listed(&site, "admin")? == [bosses_id]);
    Ok(())
}
