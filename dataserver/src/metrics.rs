//! A dataserver's Prometheus metrics. The leader exports the space and state of the disks, so a scrape touches no disk.

use crate::node::Node;
use crate::node::disks::DiskProbe;
use quarry_monitor::{
    BoxFuture, Counter, RequestMetrics, Samples, Source, catalog, collect_server,
};
use std::sync::Arc;

/// The counters of a dataserver.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    pub requests: RequestMetrics,
    /// Data read for clients over the network.
    pub read_bytes: Counter,
    /// The size of the chunks opened for clients on this host, whose reads bypass this process.
    pub local_open_bytes: Counter,
    /// Data that writes have stored here.
    pub written_bytes: Counter,
}

/// Answers scrapes and readiness probes until it is dropped.
pub(crate) fn publish(node: Arc<Node>) -> BoxFuture<'static, ()> {
    quarry_monitor::publish(Dataserver(node))
}

struct Dataserver(Arc<Node>);

impl Dataserver {
    fn samples(&self) -> Samples {
        let node = &self.0;
        let metrics = &self.0.metrics;
        let identity = node.dial.endpoint().identity();
        let mut samples = Samples::default();
        let mut out = samples.series();
        let mut out = out.with("server", identity.name().id());
        collect_server(&mut out, &identity, &node.workers);
        metrics.requests.collect(
            &mut out,
            &catalog::DATASERVER_REQUEST_DURATION,
            &catalog::DATASERVER_REQUEST_ERRORS,
        );
        for (metric, counter) in [
            (&catalog::DATASERVER_READ_BYTES, &metrics.read_bytes),
            (&catalog::DATASERVER_LOCAL_BYTES, &metrics.local_open_bytes),
            (&catalog::DATASERVER_WRITTEN_BYTES, &metrics.written_bytes),
        ] {
            out.set(metric, counter.get());
        }
        let unprobed = node
            .disks
            .list()
            .into_iter()
            .map(|disk| DiskProbe::silent(&disk).report);
        for report in node.complete(unprobed.collect()) {
            out.with_optional("disk", report.disk)
                .set(&catalog::DATASERVER_REPAIRED_BYTES, report.copied);
        }
        samples
    }
}

impl Source for Dataserver {
    fn collect(&self) -> BoxFuture<'_, Samples> {
        Box::pin(std::future::ready(self.samples()))
    }

    fn readiness(&self) -> Result<(), String> {
        let node = &self.0;
        node.membership.check_lease().map_err(|error| error.text)?;
        if node
            .disks
            .list()
            .iter()
            .any(|disk| !disk.is_failed() && disk.check_responsive().is_ok())
        {
            Ok(())
        } else {
            Err("this dataserver has no working disk".to_owned())
        }
    }
}
