//! Operations on usage history, logs, sinks and alerts.

use serde::{Deserialize, Serialize};

use super::content::{Empty, Json, Page};
use super::options::{HistoryOptions, ListOptions, ReadOptions, TenantScope, WriteOptions};
use super::permission::{MANAGE, READ, USE, VIEW, allow, allow_scoped};
use crate::types;

/// A request to mute or unmute alarms.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MuteAlarms {
    /// `all`, a kind such as `volume`, a resource such as `node/n2`, or a code such as `node-down`.
    pub what: String,
    /// Duration, at most 30 days. 0 unmutes.
    pub for_ms: u64,
    /// A reason to show to other users.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub why: String,
}

/// The requests to a route, summed over all ingress nodes. Each list has one value per point, or null if it is unknown.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RouteHistory {
    /// The start of the first point.
    pub from_ms: u64,
    /// The duration of a point.
    pub step_ms: u64,
    /// All requests.
    pub requests_per_second: Vec<Option<f64>>,
    /// Responses with a 4xx status, and requests that the client abandoned.
    pub client_errors_per_second: Vec<Option<f64>>,
    /// Responses with a 5xx status.
    pub server_errors_per_second: Vec<Option<f64>>,
    /// The estimated median of the time to the first response byte.
    pub latency_p50_ms: Vec<Option<f64>>,
    /// The estimated 99th percentile of that time.
    pub latency_p99_ms: Vec<Option<f64>>,
    /// No node that stores the history responded.
    #[serde(serialize_with = "crate::freshness::serialize_partial")]
    pub partial: bool,
}

operations! {
    tag: "sinks";

    /// Get the usage history of a tenant's machines, excluding subtenants.
    GetTenantHistory(tenant: &str) = GET "/v1/tenants/{tenant}/history" {
        id: "of_tenant", tag: "tenants", permission: allow("see", "history", VIEW),
        options: [ReadOptions, HistoryOptions],
        request: Empty, response: 200 Json<types::History>,
    }

    /// Get the usage history of a service's machines, including replaced ones.
    GetServiceHistory(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/services/{name}/history" {
        id: "of_service", tag: "services", permission: allow_scoped("see", "history", VIEW),
        options: [ReadOptions, HistoryOptions],
        request: Empty, response: 200 Json<types::History>,
    }

    /// Get the usage history of a machine across all nodes it has run on.
    GetMachineHistory(tenant: &str, name: &str) = GET "/v1/tenants/{tenant}/machines/{name}/history" {
        id: "of_machine", tag: "machines", permission: allow_scoped("see", "history", VIEW),
        options: [ReadOptions, HistoryOptions],
        request: Empty, response: 200 Json<types::History>,
    }

    /// Search the logs of a tenant's machines, including deleted ones.
    SearchLogs(tenant: &str) = GET "/v1/tenants/{tenant}/logs" {
        id: "search", tag: "logs", permission: allow("search", "log", READ), options: [ReadOptions],
        query: SearchLogsQuery,
        request: Empty, response: 200 Json<types::LogMatches>,
    }

    /// Search the access log of a tenant's routes.
    ///
    /// `name` selects the current routes of a machine or service. `stderr` marks the lines with a 5xx status.
    SearchAccessLog(tenant: &str) = GET "/v1/tenants/{tenant}/ingress/logs" {
        id: "search_access", tag: "logs", permission: allow("search", "log", READ),
        options: [ReadOptions, SearchLogsQuery], query: AccessLogQuery,
        request: Empty, response: 200 Json<types::LogMatches>,
    }

    /// Get the request rate, error rate and latency of a route.
    GetRouteHistory(tenant: &str) = GET "/v1/tenants/{tenant}/ingress/history" {
        id: "of_route", tag: "domains", permission: allow("see", "history", VIEW),
        options: [ReadOptions, HistoryOptions], query: RouteHistoryQuery,
        request: Empty, response: 200 Json<RouteHistory>,
    }

    /// Get a tenant's log retention.
    GetLogRetention(tenant: &str) = GET "/v1/tenants/{tenant}/log-retention" {
        id: "retention", tag: "logs", permission: allow("see", "log-retention", VIEW), options: [ReadOptions],
        request: Empty, response: 200 Json<types::LogRetention>,
    }

    /// Set a tenant's log retention. A tenant cannot change a value set by a parent tenant or an operator.
    SetLogRetention(tenant: &str) = PUT "/v1/tenants/{tenant}/log-retention" {
        id: "set_retention", tag: "logs", permission: allow("update", "log-retention", MANAGE), options: [WriteOptions],
        request: Json<types::UpdateLogRetention>, response: 200 Json<types::LogRetention>,
    }

    /// List sinks without their secrets. Operators also see the sinks of all tenants.
    ListSinks() = GET "/v1/sinks" {
        id: "list", permission: allow("see", "sink", VIEW), options: [ListOptions, ReadOptions, TenantScope],
        request: Empty, response: 200 Page<types::Sink>,
    }

    /// Create or replace a sink. A new sink receives only future events. A replaced sink keeps its delivery position and
    /// gets a new secret.
    PutSink(name: &str) = PUT "/v1/sinks/{name}" {
        id: "put", permission: allow("create", "sink", MANAGE), options: [WriteOptions, TenantScope],
        request: Json<types::PutSink>, response: 200 Json<types::Sink>,
    }

    /// Send a test message to a sink. The message has been processed once the sink's `sent_to` reaches the `revision` in
    /// this response. If it was dropped, `test_error` has the reason.
    TestSink(name: &str) = POST "/v1/sinks/{name}/test" {
        id: "test", permission: allow("test", "sink", USE), options: [WriteOptions, TenantScope],
        request: Empty, response: 200 Json<types::Sink>,
    }

    /// Delete a sink.
    DeleteSink(name: &str) = DELETE "/v1/sinks/{name}" {
        id: "delete", permission: allow("delete", "sink", MANAGE), options: [WriteOptions, TenantScope],
        request: Empty, response: 204 Empty = "Deleted",
    }

    /// List active alarms and mutes.
    ///
    /// Also served at `/v1/alerts`.
    ListAlerts() = GET "/v1/alarms" {
        id: "alarms", alias: "/v1/alerts", permission: allow("see", "alarm", VIEW), options: [ReadOptions, TenantScope],
        request: Empty, response: 200 Json<types::Alarms>,
    }

    /// Mute new alarms for a period, or unmute them.
    ///
    /// Also served at `/v1/alerts/mute`.
    MuteAlerts() = POST "/v1/alarms/mute" {
        id: "mute", alias: "/v1/alerts/mute", permission: allow("mute", "alarm", USE),
        options: [WriteOptions, TenantScope],
        request: Json<MuteAlarms>, response: 204 Empty = "Done",
    }

    /// Close an alert about a rolled-back update or a failed job run. The next failure raises it again.
    AcknowledgeAlert() = POST "/v1/alerts/acknowledge" {
        id: "acknowledge", permission: allow("mute", "alarm", USE), options: [WriteOptions, TenantScope],
        request: Json<types::AcknowledgeAlert>, response: 204 Empty = "Acknowledged",
    }
}

parameters! {
    /// Parameters of [`SearchLogs`].
    pub struct SearchLogsQuery {
        /// Text to search for (case-insensitive)
        Optional SEARCH: &str = "search";
        /// Filter by machine or service name
        Optional NAME: &str = "name";
        /// Start time: a duration before now such as `3d`, a timestamp, or Unix seconds
        Optional SINCE: &str = "since";
        /// End time (exclusive), in the same format as `since`
        Optional UNTIL: &str = "until";
        /// The `next` cursor of the previous page
        Optional BEFORE: &str = "before";
        /// Number of most recent matches. Default: 1000
        Optional LINES: u32 = "lines";
    }

    /// Parameters of [`SearchAccessLog`].
    pub struct AccessLogQuery {
        /// Filter by domain, or by route: `example.org/api`, or `example.org/` for the route without a path
        Optional ROUTE: &str = "route";
    }

    /// Parameters of [`GetRouteHistory`].
    pub struct RouteHistoryQuery {
        /// The domain and the path prefix, such as `example.org/api`
        Required ROUTE: &str = "route";
    }
}
