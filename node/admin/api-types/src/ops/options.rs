//! Parameters that the operations of several subjects share.

use super::call::Call;
use super::parameter::Accepts;

parameters! {
    /// Read options.
    pub struct ReadOptions {
        /// `linearizable`: the response reflects every write acknowledged before this request.
        Optional CONSISTENCY: &str = "consistency";
    }

    /// Write options.
    pub struct WriteOptions {
        /// Validate the request and return its result, but change nothing.
        Optional DRY_RUN: bool = "dry_run";
    } headers {
        /// A request with a previously used key is not executed again; it returns the original result.
        "Idempotency-Key";
        /// The ETag that the object must still have.
        "If-Match";
    }

    /// Pagination and filters.
    pub struct ListOptions {
        /// At most this many items, 1 to 1000.
        Optional LIMIT: u32 = "limit";
        /// The `next_cursor` of the previous page.
        Optional CURSOR: &str = "cursor";
        /// `key=value` or `key`. If repeated, all must match.
        Repeated LABEL: &str = "label";
        /// Observed state (machines only).
        Optional STATE: &str = "state";
        /// Name or id of the owner (machines only).
        Optional NODE: &str = "node";
    }

    /// Long-polling options.
    pub struct WaitOptions {
        /// The state to wait for: `running`, `ready` (stays up or passes its health check), `stopped` or `gone` for
        /// machines, `done` for operations.
        Optional WAIT: &str = "wait";
        /// Maximum wait in milliseconds, up to 25000. After that the response is 504 and the client may retry.
        Optional TIMEOUT_MS: u64 = "timeout_ms";
    }

    /// Options of requests that start an operation on a project or an app.
    pub struct DeployOptions {
        /// Maximum wait for each service in milliseconds, up to one day. Default: 60000, plus the time that a deployed
        /// project's health checks and stop timeouts allow.
        Optional TIMEOUT_MS: u64 = "timeout_ms";
    }

    /// The tenant of a request whose path names none.
    pub struct TenantScope {
        /// The tenant. Defaults to the caller's tenant, or to the whole cluster for operators.
        Optional TENANT: &str = "tenant";
    }

    /// The range of the merged logs of several machines.
    pub struct LogsQuery {
        /// Number of most recent lines per machine. Default: all
        Optional TAIL: u64 = "tail";
        /// Start time: a duration before now such as `10m`, a timestamp, or Unix seconds
        Optional SINCE: &str = "since";
        /// End time (exclusive), in the same format as `since`
        Optional UNTIL: &str = "until";
        /// Keep streaming new lines
        Optional FOLLOW: bool = "follow";
    }

    /// The range of a usage history.
    pub struct HistoryOptions {
        /// Start of the range: a duration before now such as `24h`, a time, or seconds since 1970. Default: one hour.
        /// Maximum: one week.
        Optional SINCE: &str = "since";
    }

    /// Options of requests that switch to a two-way byte stream.
    pub struct UpgradeOptions {} headers {
        /// Required: `smartnode-stream`, with `Connection: upgrade`.
        "Upgrade";
    }
}

/// An operation with a `dry_run` parameter.
pub trait DryRun {}

impl<O: Accepts<WriteOptions>> DryRun for O {}

/// An operation with a `cursor` parameter.
pub trait Paginated {}

impl<O: Accepts<ListOptions>> Paginated for O {}

/// An operation that waits for at most `timeout_ms`.
pub trait LongPoll {}

impl<O: Accepts<WaitOptions>> LongPoll for O {}

impl<O, Missing> Call<O, Missing> {
    pub fn linearizable(self) -> Self
    where
        O: Accepts<ReadOptions>,
    {
        self.with(ReadOptions::CONSISTENCY, "linearizable")
    }

    /// Makes the call a dry run if `is_dry_run` is set.
    pub fn dry_run(self, is_dry_run: bool) -> Self
    where
        O: DryRun,
    {
        if is_dry_run { self.append(WriteOptions::DRY_RUN.name, "true") } else { self }
    }

    /// Asks for the largest page.
    pub fn full_page(self) -> Self
    where
        O: Paginated,
    {
        self.append(ListOptions::LIMIT.name, &crate::limits::API_LIST_MAX.to_string())
    }

    /// Lists only items that match all these filters, each `key=value` or `key`.
    pub fn labels(self, filters: &[impl AsRef<str>]) -> Self
    where
        O: Accepts<ListOptions>,
    {
        self.with_each(ListOptions::LABEL, filters.iter().map(AsRef::as_ref))
    }

    /// Asks for the page after `cursor`.
    pub fn after(self, cursor: &str) -> Self
    where
        O: Paginated,
    {
        self.append(ListOptions::CURSOR.name, cursor)
    }

    /// Waits until the resource is in `state`.
    pub fn wait(self, state: &str) -> Self
    where
        O: Accepts<WaitOptions>,
    {
        self.with(WaitOptions::WAIT, state)
    }

    /// Limits the wait. The limit is rounded up to milliseconds, so that a wait never ends before the caller's deadline.
    pub fn timeout(self, timeout: std::time::Duration) -> Self
    where
        O: LongPoll,
    {
        self.append(WaitOptions::TIMEOUT_MS.name, &timeout.as_nanos().div_ceil(1_000_000).to_string())
    }
}
