//! Moves recorded requests out of memory: lines to the access log files, and counts to the daemon.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use fabric::{Clock, KernelClock, wire};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use smartnode_data_io::stream::blocking;
use smartnode_http_proxy::access_log::{HostLog, Recorder};
use smartnode_http_proxy::table::VirtualHost;
use smartnode_port_proxy::Context;
use tokio::time::sleep;

use crate::access_log::{AccessLogFiles, Writer};
use crate::route_counts::{ProxySamplesV1, RouteSampleV1};

const FLUSH_DELAY: Duration = Duration::from_millis(100);
const REPORT_INTERVAL_MS: u64 = 5_000;
/// Keeps a report within the size of a frame.
const ROUTES_PER_REPORT: usize = 2_048;
/// Enough for a restart of the daemon.
const UNSENT_REPORTS_MAX: usize = 6;

pub(super) struct Recording {
    context: Arc<Context>,
    recorder: Recorder,
    writer: Mutex<Writer>,
    dropped_lines: Counter,
}

impl Recording {
    pub(super) fn new(context: Arc<Context>) -> Arc<Self> {
        let writer = Mutex::new(Writer::new(AccessLogFiles::new(&context.data_dir)));
        Arc::new(Recording { context, recorder: Recorder::default(), writer, dropped_lines: Counter::default() })
    }

    pub(super) fn for_host(&self, vhost: &VirtualHost) -> HostLog {
        let is_logged = |prefix: &str| vhost.rule(prefix).is_none_or(|options| !options.no_access_log);
        let routes = vhost.paths.keys().map(|prefix| (prefix.as_str(), is_logged(prefix))).collect();
        self.recorder.for_host(&vhost.tenant, &vhost.name, &routes)
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        let help = "Access log lines dropped because the disk was too slow or full";
        registry.register("ingress_access_log_dropped_lines", help, self.dropped_lines.clone());
    }

    pub(super) fn start(self: &Arc<Self>) {
        tokio::spawn(self.clone().write_periodically());
        tokio::spawn(self.clone().report_periodically());
    }

    /// Saves the last requests before the process exits.
    pub(super) async fn finish(self: &Arc<Self>) {
        self.clone().flush().await;
        self.report(&mut VecDeque::new()).await;
    }

    async fn write_periodically(self: Arc<Self>) {
        loop {
            self.recorder.wait_for_lines().await;
            sleep(FLUSH_DELAY).await;
            self.clone().flush().await;
        }
    }

    async fn flush(self: Arc<Self>) {
        let write = move || {
            let mut writer = self.writer.lock();
            let batches = self.recorder.take_lines();
            if !batches.is_empty() {
                self.dropped_lines.inc_by(writer.write(batches));
            }
        };
        // This only fails when the process is exiting.
        let _ = blocking(write).await;
    }

    async fn report_periodically(self: Arc<Self>) {
        let mut unsent = VecDeque::new();
        loop {
            // Report away from the boundaries of plot points, so that each point gets the same number of reports.
            let phase_ms = (KernelClock.wall().as_millis() as u64 + REPORT_INTERVAL_MS / 2) % REPORT_INTERVAL_MS;
            sleep(Duration::from_millis(REPORT_INTERVAL_MS - phase_ms)).await;
            self.report(&mut unsent).await;
        }
    }

    async fn report(&self, unsent: &mut VecDeque<Vec<u8>>) {
        let samples: Vec<_> = self.recorder.take_counts().into_iter().filter_map(RouteSampleV1::from_counts).collect();
        unsent.extend(samples.chunks(ROUTES_PER_REPORT).map(|chunk| wire::encode(&ProxySamplesV1(chunk.to_vec()))));
        while let Some(report) = unsent.front()
            && self.context.call_daemon(report).await.is_ok()
        {
            unsent.pop_front();
        }
        unsent.drain(..unsent.len().saturating_sub(UNSENT_REPORTS_MAX));
    }
}
