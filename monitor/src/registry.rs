//! The sources of a process, and the channels on which the exporter asks them.
//!
//! A source answers in a task of its own server. The exporter therefore holds no reference to a server's state, which
//! would keep a metaserver's database open during a restart, and a server that hangs cannot block the exporter.

use crate::{BoxFuture, Samples};
use quarry_common::sync::lock;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

/// The limit on unanswered questions to one source. It exceeds the exporter's limit on connections.
const QUESTIONS_MAX: usize = 128;

/// The sources of this process.
pub(crate) static REGISTRY: Registry = Registry::new();

/// The sources that add metrics, but do not make the process ready.
pub(crate) static AUXILIARY: Registry = Registry::new();

/// A server, gateway or mount that has metrics.
pub trait Source: Send + Sync + 'static {
    /// Reads the current values. The cost must not grow with the number of files or chunks.
    fn collect(&self) -> BoxFuture<'_, Samples>;

    /// Checks that it can serve, without any IO.
    ///
    /// # Errors
    /// The reason, for the body of `/readyz`.
    fn readiness(&self) -> Result<(), String>;
}

/// Adds a source to this process's metrics. The future answers the [`Exporter`](crate::Exporter), and dropping it removes
/// the source. It never completes, and costs nothing while there is no scrape.
pub fn publish(source: impl Source) -> BoxFuture<'static, ()> {
    REGISTRY.publish(Box::new(source))
}

/// Like [`publish`], for a source that has no bearing on the readiness of the process.
pub fn publish_auxiliary(source: impl Source) -> BoxFuture<'static, ()> {
    AUXILIARY.publish(Box::new(source))
}

type Questions<T> = mpsc::Sender<oneshot::Sender<T>>;

struct Link {
    scrapes: Questions<Samples>,
    /// A channel of its own, so that a slow scrape does not delay a readiness probe.
    probes: Questions<Result<(), String>>,
}

pub(crate) struct Registry(Mutex<Vec<Link>>);

impl Registry {
    pub(crate) const fn new() -> Registry {
        Registry(Mutex::new(Vec::new()))
    }

    pub(crate) fn publish(&self, source: Box<dyn Source>) -> BoxFuture<'static, ()> {
        let (scrapes, mut scraped) = mpsc::channel(QUESTIONS_MAX);
        let (probes, mut probed) = mpsc::channel(QUESTIONS_MAX);
        self.links().push(Link { scrapes, probes });
        // Sending fails only if the exporter has stopped waiting.
        Box::pin(async move {
            let collecting = async {
                while let Some(reply) = scraped.recv().await {
                    if !reply.is_closed() {
                        reply.send(source.collect().await).ok();
                    }
                }
            };
            let checking = async {
                while let Some(reply) = probed.recv().await {
                    reply.send(source.readiness()).ok();
                }
            };
            tokio::join!(collecting, checking);
        })
    }

    /// Collects the samples of all sources that answer within `timeout`.
    pub(crate) async fn collect(&self, timeout: Duration) -> Samples {
        let mut all = Samples::default();
        for answer in self.ask(|link| &link.scrapes, timeout).await {
            match answer {
                Some(samples) => all.merge(samples),
                None => all.fail("a server", format!("no answer within {timeout:?}")),
            }
        }
        all
    }

    /// Checks that there is a source, and that all sources are ready.
    pub(crate) async fn readiness(&self, timeout: Duration) -> Result<(), String> {
        let answers = self.ask(|link| &link.probes, timeout).await;
        if answers.is_empty() {
            let text = "starting, stopping or waiting to recover: the log has the reason";
            return Err(text.to_owned());
        }
        let late = || {
            Err(format!(
                "no answer within {timeout:?}: it may be overloaded"
            ))
        };
        answers
            .into_iter()
            .try_for_each(|answer| answer.unwrap_or_else(late))
    }

    /// Asks all sources at once. One that is late gives `None`, and one that has stopped is left out.
    async fn ask<T>(
        &self,
        channel: fn(&Link) -> &Questions<T>,
        timeout: Duration,
    ) -> Vec<Option<T>> {
        let deadline = Instant::now() + timeout;
        let mut answers = Vec::new();
        let mut pending = Vec::new();
        for link in self.links().iter() {
            let (reply, answer) = oneshot::channel();
            match channel(link).try_send(reply) {
                Ok(()) => pending.push(answer),
                Err(TrySendError::Full(_)) => answers.push(None),
                Err(TrySendError::Closed(_)) => {}
            }
        }
        for answer in pending {
            match timeout_at(deadline, answer).await {
                Ok(Ok(answer)) => answers.push(Some(answer)),
                Ok(Err(_stopped)) => {}
                Err(_late) => answers.push(None),
            }
        }
        answers
    }

    /// The links of the sources that still run.
    fn links(&self) -> MutexGuard<'_, Vec<Link>> {
        let mut links = lock(&self.0);
        links.retain(|link| !link.scrapes.is_closed());
        links
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    /// A source whose scrapes never end.
    struct Stuck(Result<(), String>);

    impl Source for Stuck {
        fn collect(&self) -> BoxFuture<'_, Samples> {
            Box::pin(std::future::pending())
        }

        fn readiness(&self) -> Result<(), String> {
            self.0.clone()
        }
    }

    #[tokio::test]
    async fn a_process_is_ready_while_it_has_sources_and_all_are_ready() {
        let registry = Registry::new();
        assert!(registry.readiness(LONG).await.is_err());
        let ready = tokio::spawn(registry.publish(Box::new(Stuck(Ok(())))));
        let unready = tokio::spawn(registry.publish(Box::new(Stuck(Err("why".to_owned())))));
        assert_eq!(registry.readiness(LONG).await, Err("why".to_owned()));
        unready.abort();
        unready.await.unwrap_err();
        assert_eq!(registry.readiness(LONG).await, Ok(()));
        ready.abort();
        ready.await.unwrap_err();
        assert!(registry.readiness(LONG).await.is_err());
    }

    #[tokio::test]
    async fn a_stuck_scrape_is_counted_and_does_not_delay_readiness() {
        let registry = Registry::new();
        tokio::spawn(registry.publish(Box::new(Stuck(Ok(())))));
        let samples = registry.collect(Duration::from_millis(20)).await;
        assert_eq!(samples.failures(), 1);
        assert_eq!(registry.readiness(LONG).await, Ok(()));
    }
}
