//! Operations on events, the audit log and background work.

use super::content::{Download, Empty, Events, Json, Page};
use super::options::{ListOptions, WaitOptions, WriteOptions};
use super::permission::{DEPLOY, VIEW, VIEW_CLUSTER, allow, allow_scoped};
use crate::types;

operations! {
    tag: "events";

    /// Stream server-sent events: stored events after the cursor, then new ones.
    StreamEvents() = GET "/v1/events" {
        id: "events", permission: allow("see", "event", VIEW), query: StreamEventsQuery,
        request: Empty, response: 200 Events<types::Event> = "Server-sent events, each with an `Event` as its data",
        also: [410 Json<types::Problem> = "The cursor has expired"],
    }

    /// Stream the audit log stored on this node, oldest first. Each line contains the hash of the previous one.
    ExportAudit() = GET "/v1/audit" {
        id: "audit", permission: allow("see", "audit", VIEW_CLUSTER),
        request: Empty, response: 200 Download = "`application/x-ndjson`, which `smartnode audit verify` checks",
    }

    /// List the requests that nodes have denied, newest first.
    ListDeniedRequests() = GET "/v1/audit/denied" {
        id: "denied", permission: allow("see", "audit", VIEW_CLUSTER), query: ListDeniedRequestsQuery,
        request: Empty, response: 200 Page<types::DeniedRequest>,
    }

    /// List the running and recent operations of all nodes.
    ListOperations() = GET "/v1/operations" {
        id: "list_operations", tag: "operations", permission: allow("see", "operation", VIEW), options: [ListOptions],
        request: Empty, response: 200 Page<types::Operation>,
    }

    /// Get an operation. With `wait=done`, wait until it has finished.
    GetOperation(id: &str) = GET "/v1/operations/{id}" {
        id: "operation", tag: "operations", permission: allow_scoped("see", "operation", VIEW), options: [WaitOptions],
        request: Empty, response: 200 Json<types::Operation>,
    }

    /// Request cancellation of an operation.
    CancelOperation(id: &str) = DELETE "/v1/operations/{id}" {
        id: "cancel_operation", tag: "operations", permission: allow_scoped("cancel", "operation", DEPLOY),
        options: [WriteOptions],
        request: Empty, response: 202 Json<types::Operation>,
    }
}

parameters! {
    /// Parameters of [`StreamEvents`].
    pub struct StreamEventsQuery {
        /// Return only events after this cursor
        Optional SINCE: &str = "since";
        /// Without a cursor, start with this many recent entries each from the audit log, this node and the other nodes
        Optional RECENT: u32 = "recent";
        /// Keep streaming new events. Default: true
        Optional FOLLOW: bool = "follow";
        /// Filter by tenant, including its subtenants
        Optional TENANT: &str = "tenant";
    } headers {
        /// Equivalent to `since`; sent by browsers when they reconnect
        "Last-Event-ID";
    }

    /// Parameters of [`ListDeniedRequests`].
    pub struct ListDeniedRequestsQuery {
        /// Query only this node
        Optional NODE: &str = "node";
        /// Filter by text in the caller's name or address
        Optional CALLER: &str = "caller";
        /// Number of entries; default 200
        Optional LAST: u32 = "last";
    }
}
