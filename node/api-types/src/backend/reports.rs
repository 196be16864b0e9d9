//! Backend traits for sinks, usage reports and logs.

use async_trait::async_trait;
use fabric::model::Name;

use super::{Page, Query, Read, Result, Write};
use crate::types::{
    Alarms, LogMatches, LogRetention, MuteAlarms, Prices, PutSink, SetBudget, Sink, TimeArg, UpdateLogRetention,
    UsageReport,
};

/// Sinks and alarms. A `tenant` of `None` means the cluster.
#[async_trait]
pub trait SinkBackend: Send + Sync {
    /// The tenant's sinks, or all sinks.
    async fn list_sinks(&self, read: &Read, tenant: Option<&Name>, query: &Query) -> Result<Page<Sink>>;
    /// Creates or replaces a sink.
    async fn put_sink(&self, write: &Write, tenant: Option<&Name>, name: &Name, sink: PutSink) -> Result<Sink>;
    /// Sends a test message to a sink.
    async fn test_sink(&self, write: &Write, tenant: Option<&Name>, name: &Name) -> Result<Sink>;
    async fn delete_sink(&self, write: &Write, tenant: Option<&Name>, name: &Name) -> Result<()>;
    /// The active alarms of a tenant and its descendants, or all alarms.
    async fn alarms(&self, read: &Read, tenant: Option<&Name>) -> Result<Alarms>;
    /// Mutes or unmutes alarms.
    async fn mute(&self, write: &Write, tenant: Option<&Name>, mute: MuteAlarms) -> Result<()>;
    /// Closes an alert about a past failure.
    async fn acknowledge(&self, write: &Write, tenant: Option<&Name>, key: &str) -> Result<()>;
}

/// Usage, prices and budgets. A month is a number such as 202612, and `None` means the current month.
#[async_trait]
pub trait UsageBackend: Send + Sync {
    /// The usage of a tenant and its descendants, or of all tenants.
    async fn usage(&self, read: &Read, tenant: Option<&Name>, month: Option<u32>) -> Result<UsageReport>;
    /// Sets the prices that apply starting in the month `from`.
    async fn set_prices(&self, write: &Write, from: Option<u32>, prices: &Prices) -> Result<()>;
    /// Sets a tenant's budget. `None` removes it.
    async fn set_budget(&self, write: &Write, tenant: &Name, budget: Option<SetBudget>) -> Result<()>;
}

/// Selects lines from a tenant's logs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogSearch {
    /// A case-insensitive substring.
    pub text: String,
    /// A machine or service name.
    pub name: Option<Name>,
    /// Inclusive.
    pub since: Option<TimeArg>,
    /// Exclusive.
    pub until: Option<TimeArg>,
    /// The `next` cursor of an earlier response.
    pub before: Option<String>,
    /// Maximum number of lines. The newest are returned.
    pub limit: u32,
}

/// Logs that outlive their machines.
#[async_trait]
pub trait LogBackend: Send + Sync {
    /// Searches all nodes that store logs.
    async fn search_logs(&self, read: &Read, tenant: &Name, search: LogSearch) -> Result<LogMatches>;
    async fn log_retention(&self, read: &Read, tenant: &Name) -> Result<LogRetention>;
    async fn set_log_retention(&self, write: &Write, tenant: &Name, update: UpdateLogRetention)
    -> Result<LogRetention>;
}
