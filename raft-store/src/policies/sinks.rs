//! Sinks: external destinations for alerts, events, logs and usage records.

use std::ops::Deref;
use std::sync::Arc;

use fabric::model::Name;

use super::{put_or_delete, wrap};
use crate::command::{Command, Policy, PolicyCommand, PolicyKey, PolicyKind, Sink, Topic};
use crate::state::{PolicyRecord, State};

/// A sink with its key and its status. Does not borrow the state, so that a delivery task can own it.
#[derive(Debug, Clone)]
pub struct SinkRecord(Arc<PolicyRecord>);

impl SinkRecord {
    fn new(record: &Arc<PolicyRecord>) -> Option<Self> {
        record.sink().map(|_| SinkRecord(record.clone()))
    }

    pub fn sink(&self) -> &Sink {
        self.0.sink().expect("checked by the constructor")
    }

    /// Whether the sink receives any of these topics.
    pub fn subscribes(&self, topics: &[Topic]) -> bool {
        self.0.subscribes(topics)
    }
}

impl Deref for SinkRecord {
    type Target = PolicyRecord;

    fn deref(&self) -> &PolicyRecord {
        &self.0
    }
}

impl State {
    pub fn sink(&self, key: &PolicyKey) -> Option<SinkRecord> {
        SinkRecord::new(self.policies.get(key)?)
    }

    /// The sinks of the cluster, then those of tenants.
    pub fn sinks(&self) -> impl Iterator<Item = SinkRecord> + '_ {
        self.policies_of(PolicyKind::Sink).filter_map(SinkRecord::new)
    }
}

pub fn key(tenant: Option<&Name>, name: &str) -> PolicyKey {
    PolicyKey::new(PolicyKind::Sink, tenant, name)
}

/// Sets or deletes a sink.
pub fn set(key: PolicyKey, sink: Option<Sink>) -> Command {
    put_or_delete(key, sink.map(Policy::Sink))
}

/// See [`PolicyCommand::Test`].
pub fn send_test(key: PolicyKey) -> Command {
    wrap(PolicyCommand::Test(key))
}

/// See [`PolicyCommand::HandOverSinks`].
pub fn hand_over(copied_to: u64) -> Command {
    wrap(PolicyCommand::HandOverSinks { copied_to })
}
