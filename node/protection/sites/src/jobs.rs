//! Syncs and transfers that a client waits for. The group's task on the leader runs them, one at a time.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use raft_store::command::PolicyKey;
use smartnode_api_types::backend::Result;
use tokio::sync::mpsc;

use crate::protocol::Event;

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct JobKind {
    pub is_transfer: bool,
    pub max_outage_ms: Option<u64>,
}

impl JobKind {
    pub(crate) const SYNC: Self = JobKind { is_transfer: false, max_outage_ms: None };

    pub(crate) fn transfer(max_outage_ms: Option<u64>) -> Self {
        JobKind { is_transfer: true, max_outage_ms }
    }
}

pub(crate) struct Job {
    pub kind: JobKind,
    /// Closed when the client has cancelled the job.
    pub events: mpsc::UnboundedSender<Result<Event>>,
}

impl Job {
    pub(crate) fn report(&self, event: Event) {
        // A client that is gone needs no progress.
        let _ = self.events.send(Ok(event));
    }

    pub(crate) fn phase(&self, name: &str, permille: u32) {
        self.report(Event::Phase { name: name.to_owned(), permille });
    }
}

#[derive(Default)]
pub(crate) struct Mailboxes(Mutex<BTreeMap<PolicyKey, mpsc::Sender<Job>>>);

impl Mailboxes {
    pub(crate) fn open(&self, key: &PolicyKey) -> mpsc::Receiver<Job> {
        let ((sender, receiver), mut all) = (mpsc::channel(1), self.0.lock());
        all.retain(|_, sender| !sender.is_closed());
        all.insert(key.clone(), sender);
        receiver
    }

    pub(crate) fn find(&self, key: &PolicyKey) -> Option<mpsc::Sender<Job>> {
        self.0.lock().get(key).filter(|sender| !sender.is_closed()).cloned()
    }
}
