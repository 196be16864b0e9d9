//! The interface between the admin port and what a cluster reports: to sinks, about usage, and of logs.

use async_trait::async_trait;
use fabric::model::Name;

use super::{Page, Query, Read, Result, Write};
use crate::types::{
    Alarms, LogMatches, LogRetention, MuteAlarms, Prices, PutSink, SetBudget, Sink, TimeArg, UsageReport,
};

/// Sinks and alarms. Without a tenant they are the cluster's.
#[async_trait]
pub trait SinkBackend: Send + Sync {
    /// Those of the tenant, or all.
    async fn list_sinks(&self, read: &Read, tenant: Option<&Name>, query: &Query) -> Result<Page<Sink>>;
    /// Makes a sink, or replaces it.
    async fn put_sink(&self, write: &Write, tenant: Option<&Name>, name: &Name, sink: PutSink) -> Result<Sink>;
    /// Has a sink told that this is a test.
    async fn test_sink(&self, write: &Write, tenant: Option<&Name>, name: &Name) -> Result<Sink>;
    /// Deletes a sink.
    async fn delete_sink(&self, write: &Write, tenant: Option<&Name>, name: &Name) -> Result<()>;
    /// What is not well in the tenant and below it, or anywhere.
    async fn alarms(&self, read: &Read, tenant: Option<&Name>) -> Result<Alarms>;
    /// Makes a mute, or ends it.
    async fn mute(&self, write: &Write, tenant: Option<&Name>, mute: MuteAlarms) -> Result<()>;
}

/// Usage, prices and budgets. A month is a number such as 202612; none is the present one.
#[async_trait]
pub trait UsageBackend: Send + Sync {
    /// The usage of the tenant and those below it, or of all.
    async fn usage(&self, read: &Read, tenant: Option<&Name>, month: Option<u32>) -> Result<UsageReport>;
    /// Sets the prices from a month on.
    async fn set_prices(&self, write: &Write, from: Option<u32>, prices: &Prices) -> Result<()>;
    /// Sets a budget, or deletes it.
    async fn set_budget(&self, write: &Write, tenant: &Name, budget: Option<SetBudget>) -> Result<()>;
}

/// Which lines of a tenant's logs are wanted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogSearch {
    /// They contain it, in any case.
    pub text: String,
    /// Of this machine, or of the machines of this service.
    pub name: Option<Name>,
    /// From then on.
    pub since: Option<TimeArg>,
    /// Before then.
    pub until: Option<TimeArg>,
    /// So many of the newest.
    pub limit: u32,
}

/// Logs that outlive their machines.
#[async_trait]
pub trait LogBackend: Send + Sync {
    /// Searches them on all nodes that keep any.
    async fn search_logs(&self, read: &Read, tenant: &Name, search: LogSearch) -> Result<LogMatches>;
    /// How much is kept.
    async fn log_retention(&self, read: &Read, tenant: &Name) -> Result<LogRetention>;
    /// Changes that.
    async fn set_log_retention(&self, write: &Write, tenant: &Name, retention: LogRetention) -> Result<()>;
}
