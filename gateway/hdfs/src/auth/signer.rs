//! Signs block tokens with the secret that all gateways share.

use crate::reload::Reloader;
use aws_lc_rs::{constant_time, hmac};
use quarry_client::Client;
use quarry_common::Result;
use quarry_common::sync::{read_lock, write_lock};
use std::sync::RwLock;
use std::time::{Duration, Instant};

/// How long tokens from before a key rotation are still accepted. Afterwards clients fetch new ones.
const PREVIOUS_KEPT_FOR: Duration = Duration::from_secs(3_600);

#[derive(Clone, Copy)]
struct Secrets {
    current: [u8; 32],
    /// With the time at which it was replaced.
    previous: Option<([u8; 32], Instant)>,
}

fn mac(secret: &[u8; 32], message: &[u8]) -> [u8; 32] {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), message);
    tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Computes MACs that every gateway can verify.
pub(crate) struct Signer {
    client: Client,
    secrets: RwLock<Secrets>,
    reloader: Reloader,
}

impl Signer {
    pub async fn load(client: Client) -> Result<Signer> {
        let secrets = Secrets {
            current: client.gateway_secret().await?,
            previous: None,
        };
        Ok(Signer {
            client,
            secrets: RwLock::new(secrets),
            reloader: Reloader::default(),
        })
    }

    fn secrets(&self) -> Secrets {
        *read_lock(&self.secrets)
    }

    pub async fn reload(&self) -> Result<()> {
        let reload = async {
            let current = self.client.gateway_secret().await?;
            let mut secrets = write_lock(&self.secrets);
            if current != secrets.current {
                let previous = Some((secrets.current, Instant::now()));
                *secrets = Secrets { current, previous };
            }
            Ok(())
        };
        self.reloader.run(reload).await
    }

    pub fn sign(&self, message: &[u8]) -> [u8; 32] {
        mac(&self.secrets().current, message)
    }

    pub async fn verify(&self, message: &[u8], mac: &[u8]) -> bool {
        let matches = |own: &[u8]| constant_time::verify_slices_are_equal(own, mac).ok();
        self.find(message, matches).await.is_some()
    }

    /// Offers `accept` each valid MAC of a message, and returns its first result.
    pub async fn find<T>(&self, message: &[u8], accept: impl Fn(&[u8]) -> Option<T>) -> Option<T> {
        let offer = || {
            let Secrets { current, previous } = self.secrets();
            accept(&mac(&current, message)).or_else(|| {
                let (secret, _) = previous.filter(|(_, at)| at.elapsed() < PREVIOUS_KEPT_FOR)?;
                accept(&mac(&secret, message))
            })
        };
        if let Some(accepted) = offer() {
            return Some(accepted);
        }
        // Another gateway may have seen a rotation first.
        Box::pin(self.reload()).await.ok()?;
        offer()
    }
}
