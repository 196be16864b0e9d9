//! Streams the events that a caller may see, as server-sent events.

use std::convert::Infallible;

use axum::http::HeaderMap;
use axum::response::sse::{Event as SseEvent, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use fabric::NodeId;
use fabric::model::Name;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use smartnode_api_types::event_names::INCOMPLETE;

use crate::backend::{Caller, EventView, Read, Result, Rights};
use crate::extract::Params;
use crate::shared::{ApiState, StreamSlot};
use crate::traits::Authenticator;
use crate::types::Event;
use crate::{ops, redact, rights};

/// An authorized request for events, which holds a stream slot.
pub struct EventRequest {
    /// The cursor of the last event that the client has.
    pub since: Option<String>,
    /// The number of earlier events to start with, if there is no cursor.
    pub recent: usize,
    pub follow: bool,
    tenant_filter: Option<Name>,
    caller: Caller,
    slot: StreamSlot,
}

impl EventRequest {
    pub fn parse(api: &ApiState, read: Read, params: &Params<ops::StreamEvents>, headers: &HeaderMap) -> Result<Self> {
        let slot = api.event_stream_slot(&read.caller)?;
        let last_id = headers.get("last-event-id").map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
        let since = last_id
            .or(params.get::<String>(ops::StreamEventsQuery::SINCE, "a cursor")?)
            .filter(|cursor| !cursor.is_empty());
        let tenant_filter = params.get::<Name>(ops::StreamEventsQuery::TENANT, "a tenant name")?;
        if let Some(tenant) = &tenant_filter {
            api.check_tenant(&read.caller, tenant)?;
        }
        let recent = params
            .get::<u32>(ops::StreamEventsQuery::RECENT, "a number of events")?
            .map_or(usize::MAX, |recent| recent as usize);
        let follow = params.flag(ops::StreamEventsQuery::FOLLOW, true)?;
        Ok(EventRequest { since, recent, follow, tenant_filter, caller: read.caller, slot })
    }

    /// Filters and redacts `events` for the caller. `node_name` returns `None` for an unknown node.
    pub fn respond(
        self,
        api: ApiState,
        events: BoxStream<'static, Result<EventView>>,
        node_name: impl Fn(NodeId) -> Option<Name> + Send + 'static,
    ) -> Response {
        let EventRequest { tenant_filter, caller, slot: StreamSlot { permit, revoked }, .. } = self;
        let stream = events.filter_map(move |event| {
            let _permit = &permit;
            let auth = &*api.hooks.auth;
            let sse = match event {
                Ok(view) if view.kind != INCOMPLETE && !is_visible(auth, &caller, tenant_filter.as_ref(), &view) => {
                    None
                }
                Ok(view) => redact_event(auth, &caller, view, &node_name)
                    .and_then(|event| SseEvent::default().id(&event.cursor).event(&event.kind).json_data(&event).ok()),
                Err(failure) => {
                    let problem = redact::redacted_problem(auth.redaction_for(&caller).as_ref(), &failure);
                    SseEvent::default().event("problem").json_data(problem).ok()
                }
            };
            std::future::ready(sse.map(Ok::<_, Infallible>))
        });
        Sse::new(stream.take_until(revoked)).keep_alive(KeepAlive::default()).into_response()
    }
}

fn is_visible(auth: &dyn Authenticator, caller: &Caller, tenant_filter: Option<&Name>, view: &EventView) -> bool {
    let is_within = |root: &Name| view.tenant.as_ref().is_some_and(|it| it == root || auth.is_in_subtree(it, root));
    if !tenant_filter.is_none_or(is_within) {
        return false;
    }
    match (&view.tenant, &caller.rights) {
        (_, Rights::Operator) | (None, Rights::Node(_)) => true,
        (Some(tenant), _) => rights::check_tenant(auth, caller, tenant).is_ok(),
        (None, Rights::Tenant(_)) => false,
    }
}

/// Redacts an event for a caller. Returns `None` if it belongs to an earlier tenant with the same name.
fn redact_event(
    auth: &dyn Authenticator,
    caller: &Caller,
    view: EventView,
    node_name: &impl Fn(NodeId) -> Option<Name>,
) -> Option<Event> {
    let redaction = auth.redaction_for(caller);
    if !matches!(caller.rights, Rights::Tenant(_)) {
        let mut event = with_node_name(view.into(), node_name);
        if let Some(redaction) = redaction {
            event.message = redaction.redact_text(&event.message);
        }
        return Some(event);
    }
    if view.kind == INCOMPLETE {
        return Some(EventView { message: "failed to read the events of some nodes".to_owned(), ..view }.into());
    }
    let created_ms = view.tenant.as_ref().map_or(0, |tenant| auth.tenant_created_ms(tenant));
    let is_own = |tenant: &Name| rights::check_tenant(auth, caller, tenant).is_ok();
    redaction.filter(|_| view.stamp_ms >= created_ms).map(|redaction| redaction.redact_event(view.into(), is_own))
}

/// Adds the node's name to a node event and its message, since events are recorded with ids only. `subject` stays the
/// id, which clients expect.
fn with_node_name(mut event: Event, node_name: &impl Fn(NodeId) -> Option<Name>) -> Event {
    let node = event.subject.parse::<NodeId>().ok().and_then(|id| Some((id, node_name(id)?)));
    if let Some((id, name)) = node {
        event.message = event.message.replace(&event.subject, name.as_str()).replace(&id.short(), name.as_str());
        event.node = Some(name.to_string());
    }
    event
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_event_includes_name_and_id() {
        let event = |subject: &str| Event {
            cursor: "1-1".into(),
            at_ms: 1,
            kind: "node-up".into(),
            tenant: None,
            subject: subject.into(),
            node: None,
            actor: None,
            message: "node 1111111111 is up".into(),
            ..Event::default()
        };
        let node_name = |node: NodeId| (node == NodeId([0x11; 32])).then(|| crate::stub::name("n1"));
        let id = NodeId([0x11; 32]).to_string();
        let named = with_node_name(event(&id), &node_name);
        assert_eq!((named.subject, named.node.as_deref(), named.message.as_str()), (id, Some("n1"), "node n1 is up"));
        for other in ["web", &NodeId([0x22; 32]).to_string()] {
            assert_eq!(with_node_name(event(other), &node_name).node, None, "{other}");
        }
    }
}
