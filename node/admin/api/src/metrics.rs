//! Metrics of the admin port, encoded together with the node's metrics.

use std::sync::atomic::AtomicI64;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The content type of OpenMetrics text.
pub(crate) const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct ResponseLabels {
    status: u16,
}

#[derive(Debug)]
pub struct HttpMetrics {
    registry: Registry,
    responses: Family<ResponseLabels, Counter>,
    /// Open connections.
    pub connections: Gauge<i64, AtomicI64>,
    /// Connections refused because there were too many.
    pub refused_connections: Counter,
}

impl Default for HttpMetrics {
    fn default() -> Self {
        let mut registry = Registry::with_prefix("smartnode_http");
        let responses = Family::<ResponseLabels, Counter>::default();
        let connections = Gauge::default();
        let refused = Counter::default();
        registry.register("responses", "Admin API responses", responses.clone());
        registry.register("connections", "Open admin API connections", connections.clone());
        registry.register(
            "connections_refused",
            "Connections refused because of the connection limit",
            refused.clone(),
        );
        HttpMetrics { registry, responses, connections, refused_connections: refused }
    }
}

impl HttpMetrics {
    pub fn record_response(&self, status: u16) {
        self.responses.get_or_create(&ResponseLabels { status }).inc();
    }

    /// Encodes the node's metrics text, these counters and the EOF marker.
    pub fn encode(&self, node_metrics: &str) -> String {
        let mut out = String::with_capacity(node_metrics.len() + 1024);
        out.push_str(node_metrics);
        // Writing to a String does not fail.
        let _ = text::encode_registry(&mut out, &self.registry);
        let _ = text::encode_eof(&mut out);
        out
    }
}
