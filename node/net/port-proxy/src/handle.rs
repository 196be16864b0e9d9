//! The desired state of the proxy, as the daemon's reconcilers set it.

use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use netvirt::proxy::ProxyError;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::protocol::{self, ListenerV1, METRICS, ProtocolV1};
use crate::socket::{self, PROXY_SOCKET};
use crate::table::Section;

const METRICS_TIMEOUT: Duration = Duration::from_secs(5);

/// The listeners and tables of a proxy.
#[derive(Clone, Default)]
pub(crate) struct Config {
    /// Sorted by listener.
    pub listeners: Vec<(ListenerV1, Arc<OwnedFd>)>,
    /// Indexed by section.
    tables: [Option<Arc<[u8]>>; 2],
}

impl Config {
    pub(crate) fn table(&self, section: Section) -> Option<&Arc<[u8]>> {
        self.tables[section as usize].as_ref()
    }

    pub(crate) fn socket(&self, listener: &ListenerV1) -> Option<&Arc<OwnedFd>> {
        self.listeners.binary_search_by_key(listener, |(key, _)| *key).ok().map(|at| &self.listeners[at].1)
    }

    pub(crate) fn insert(&mut self, listener: ListenerV1, socket: OwnedFd) {
        let at = self.listeners.partition_point(|(key, _)| *key < listener);
        self.listeners.insert(at, (listener, Arc::new(socket)));
    }

    /// Whether a new proxy could serve every listener. An inherited listener has no table at first.
    pub(crate) fn is_complete(&self) -> bool {
        self.listeners.iter().all(|(listener, _)| self.table(Section::of(listener)).is_some())
    }
}

/// Configures the proxy. Ports stay open until [`Self::retain`] closes them, even if the daemon exits.
pub struct ProxyHandle {
    pub(crate) data_dir: PathBuf,
    pub(crate) desired: watch::Sender<Config>,
    /// Whether the proxy of an earlier daemon is serving.
    pub(crate) is_adopted: AtomicBool,
}

impl ProxyHandle {
    /// Binds a port, unless it is open. Set the table first, since clients may connect immediately.
    pub fn open(&self, listener: ListenerV1) -> Result<(), ProxyError> {
        if self.desired.borrow().socket(&listener).is_none() {
            let socket = match listener.protocol {
                ProtocolV1::Udp => netvirt::udp_proxy::bind(listener.address)?.into(),
                _ => netvirt::proxy::bind(listener.address)?.into(),
            };
            self.desired.send_modify(|config| config.insert(listener, socket));
        }
        Ok(())
    }

    pub fn is_open(&self, listener: ListenerV1) -> bool {
        self.desired.borrow().socket(&listener).is_some()
    }

    /// Closes the section's other ports. They become free shortly afterwards.
    pub fn retain(&self, section: Section, keep: &dyn Fn(&ListenerV1) -> bool) {
        self.desired.send_if_modified(|config| {
            let before = config.listeners.len();
            config.listeners.retain(|(listener, _)| Section::of(listener) != section || keep(listener));
            config.listeners.len() != before
        });
    }

    pub fn set_table(&self, section: Section, table: Vec<u8>) {
        self.desired.send_if_modified(|config| {
            let is_new = config.table(section).is_none_or(|current| **current != *table);
            if is_new {
                config.tables[section as usize] = Some(table.into());
            }
            is_new
        });
    }

    /// Whether the proxy serves the section with the table of an earlier daemon. That table may be newer than the local
    /// ledger replica, so only current data may replace it.
    pub fn has_inherited_table(&self, section: Section) -> bool {
        let config = self.desired.borrow();
        self.is_adopted.load(Ordering::Relaxed)
            && config.table(section).is_none()
            && config.listeners.iter().any(|(listener, _)| Section::of(listener) == section)
    }

    /// The proxy's metrics as OpenMetrics lines. `None` if no proxy responds.
    pub async fn metrics(&self) -> Option<String> {
        let mut stream = socket::connect(&self.data_dir, PROXY_SOCKET).await.ok()?;
        let text = timeout(METRICS_TIMEOUT, protocol::request(&mut stream, METRICS, &[], None)).await;
        String::from_utf8(text.ok()?.ok()?).ok()
    }
}
