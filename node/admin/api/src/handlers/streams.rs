//! Long-lived streams: events, logs, exec, console, copy, forward.
//!
//! All except events and logs upgrade the connection to `smartnode-stream` and forward bytes without parsing them.

use std::convert::Infallible;
use std::io::Cursor;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::header::{CONNECTION, CONTENT_TYPE, UPGRADE};
use axum::http::{HeaderMap, HeaderValue};
use axum::response::sse::{Event as SseEvent, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use fabric::Code;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use netvirt::proxy::{self, ProxyTimeouts};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use smartnode_api_types::event_names::INCOMPLETE;
use smartnode_api_types::freshness::note_missing_machines;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_util::io::InspectWriter;

use super::*;
use crate::backend::{Duplex, EventView, LogQuery};
use crate::backends::Backends;
use crate::frames::UPGRADE_PROTOCOL;
use crate::limits::{FORWARD_DRAIN_TIMEOUT, FORWARD_POLL_INTERVAL, MERGED_LOG_MACHINES_MAX};
use crate::redact::{self, Redaction};
use crate::shared::access_revoked;
use crate::types::{CopyFiles, Event, Exec, LogLine, TimeArg};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        bind(ops::StreamEvents, events),
        bind(ops::GetMachineLogs, logs),
        bind(ops::GetServiceLogs, service_logs),
        bind(ops::GetProjectLogs, project_logs),
        bind(ops::GetAppLogs, app_logs),
        bind(ops::Exec, exec),
        bind(ops::OpenConsole, console),
        bind(ops::CopyFiles, copy),
        bind(ops::ForwardPort, forward),
    ]
}

async fn events(
    api: ApiState,
    read: Read,
    params: Params<ops::StreamEvents>,
    headers: HeaderMap,
) -> ApiResult<Sse<impl Stream<Item = std::result::Result<SseEvent, Infallible>>>> {
    let StreamSlot { permit, revoked } = api.event_stream_slot(&read.caller)?;
    let last_id = headers.get("last-event-id").map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    let since = last_id
        .or(params.get::<String>(ops::StreamEventsQuery::SINCE, "a cursor")?)
        .filter(|cursor| !cursor.is_empty());
    let tenant_filter = params.get::<Name>(ops::StreamEventsQuery::TENANT, "a tenant name")?;
    if let Some(tenant) = &tenant_filter {
        rights::check_tenant(&*api.backends.auth, &read.caller, tenant)?;
    }
    let recent = params
        .get::<u32>(ops::StreamEventsQuery::RECENT, "a number of events")?
        .map_or(usize::MAX, |recent| recent as usize);
    let events = api.backends.event.events(since, recent, params.flag(ops::StreamEventsQuery::FOLLOW, true)?).await?;
    let backends = api.backends.clone();
    let caller = read.caller;
    let is_within = |backends: &Backends, tenant: &Option<Name>, root: &Name| {
        tenant.as_ref().is_some_and(|tenant| tenant == root || backends.auth.is_in_subtree(tenant, root))
    };
    let is_visible = move |tenant: &Option<Name>, caller: &Caller| match (tenant, &caller.rights) {
        _ if tenant_filter.as_ref().is_some_and(|root| !is_within(&backends, tenant, root)) => false,
        (_, Rights::Operator) => true,
        (None, Rights::Node(_)) => true,
        (Some(tenant), _) => rights::check_tenant(&*backends.auth, caller, tenant).is_ok(),
        (None, Rights::Tenant(_)) => false,
    };
    let stream_backends = api.backends.clone();
    let stream = events.filter_map(move |event| {
        let _permit = &permit;
        std::future::ready(match event {
            Ok(view) if view.kind != INCOMPLETE && !is_visible(&view.tenant, &caller) => None,
            Ok(view) => redact_event(&stream_backends, &caller, view).and_then(|event| {
                let sse = SseEvent::default().id(&event.cursor).event(&event.kind).json_data(&event);
                sse.ok().map(Ok)
            }),
            Err(failure) => {
                let problem =
                    redact::redacted_problem(Redaction::for_caller(&*stream_backends.auth, &caller).as_ref(), &failure);
                SseEvent::default().event("problem").json_data(problem).ok().map(Ok)
            }
        })
    });
    Ok(Sse::new(stream.take_until(revoked)).keep_alive(KeepAlive::default()))
}

/// Redacts an event for a caller. Returns `None` if it belongs to an earlier tenant with the same name.
fn redact_event(backends: &Backends, caller: &Caller, view: EventView) -> Option<Event> {
    let redaction = Redaction::for_caller(&*backends.auth, caller);
    if !matches!(caller.rights, Rights::Tenant(_)) {
        let mut event = with_node_name(&*backends.cluster, view.into());
        if let Some(redaction) = redaction {
            event.message = redaction.redact_text(&event.message);
        }
        return Some(event);
    }
    if view.kind == INCOMPLETE {
        return Some(EventView { message: "failed to read the events of some nodes".to_owned(), ..view }.into());
    }
    let created_ms = view.tenant.as_ref().map_or(0, |tenant| backends.auth.tenant_created_ms(tenant));
    let is_own = |tenant: &Name| rights::check_tenant(&*backends.auth, caller, tenant).is_ok();
    redaction.filter(|_| view.stamp_ms >= created_ms).map(|redaction| redaction.redact_event(view.into(), is_own))
}

/// Adds the node's name to a node event and its message, since events are recorded with ids only. `subject` stays the
/// id, which clients expect.
fn with_node_name(cluster: &dyn ClusterBackend, mut event: Event) -> Event {
    let node = event.subject.parse::<NodeId>().ok().and_then(|id| Some((id, cluster.node_name(id)?)));
    if let Some((id, name)) = node {
        event.message = event.message.replace(&event.subject, name.as_str()).replace(&id.short(), name.as_str());
        event.node = Some(name.to_string());
    }
    event
}

async fn logs(
    api: ApiState,
    read: Read,
    params: Params<ops::GetMachineLogs>,
    path: ResourcePath,
) -> ApiResult<Response> {
    let (tenant, name) = api.authorize_resource(&read.caller, "machine", &path)?;
    let slot = api.stream_slot(&read.caller)?;
    let lines = api.backends.stream.logs(&read, &tenant, &name, parse_log_query(&api, &params)?).await?;
    Ok(log_response(&api, &read, lines, slot))
}

async fn service_logs(
    api: ApiState,
    read: Read,
    params: Params<ops::GetServiceLogs>,
    path: ResourcePath,
) -> ApiResult<Response> {
    let (tenant, name) = api.authorize_resource(&read.caller, "service", &path)?;
    api.backends.service.service(&read, &tenant, &name).await?;
    Ok(logs_by_label(&api, &read, &params, &path, fabric::model::SERVICE_LABEL).await?)
}

async fn project_logs(
    api: ApiState,
    read: Read,
    params: Params<ops::GetProjectLogs>,
    path: ResourcePath,
) -> ApiResult<Response> {
    Ok(logs_by_label(&api, &read, &params, &path, "project").await?)
}

async fn app_logs(
    api: ApiState,
    read: Read,
    params: Params<ops::GetAppLogs>,
    path: ResourcePath,
) -> ApiResult<Response> {
    Ok(logs_by_label(&api, &read, &params, &path, "app").await?)
}

/// Streams the interleaved logs of the machines whose label `key` equals the name in the path. If some of their nodes
/// are unreachable, a header and the last line name the missing machines. If all are, the request fails.
async fn logs_by_label(
    api: &ApiState,
    read: &Read,
    params: &Params<impl ops::Accepts<ops::LogsQuery>>,
    path: &ResourcePath,
    key: &str,
) -> Result<Response> {
    let (tenant, slot) = (api.authorize_tenant(&read.caller, &path.0)?, api.stream_slot(&read.caller)?);
    let labels = vec![(key.to_owned(), Some(path.1.clone()))];
    let query = crate::backend::Query { labels, limit: MERGED_LOG_MACHINES_MAX, ..Default::default() };
    let machines = api.backends.machine.list_machines(read, &tenant, &query).await?;
    if machines.has_more {
        let message = format!("the {key} has more than {MERGED_LOG_MACHINES_MAX} machines");
        return Err(
            Failure::new(Code::Limit, message).hint("read the log of each machine: smartnode machine logs NAME")
        );
    }
    let (mut logs, mut missing) = (Vec::new(), Vec::new());
    for view in machines.items {
        let name = view.record.name;
        // Authorize each machine, since machines outside a service can also have its label.
        if rights::check_resource(&*api.backends.auth, &read.caller, &tenant, ("machine", &name)).is_err() {
            continue;
        }
        if view.status.is_none() {
            // Otherwise the machine has not started yet, and has no log.
            if view.node.is_some_and(|node| machines.unreachable.contains(&node)) {
                missing.push(name.to_string());
            }
            continue;
        }
        let lines = api.backends.stream.logs(read, &tenant, &name, parse_log_query(api, params)?).await?;
        let with_machine = move |line: LogLine| LogLine { machine: Some(name.to_string()), ..line };
        logs.push(lines.map(move |line| line.map(&with_machine)));
    }
    note_missing_machines(&missing);
    match missing_logs_error(&missing) {
        Some(failure) if logs.is_empty() => Err(failure),
        failure => {
            let lines = stream::select_all(logs).chain(stream::iter(failure.map(Err)));
            Ok(log_response(api, read, lines.boxed(), slot))
        }
    }
}

fn missing_logs_error(machines: &[String]) -> Option<Failure> {
    let first = machines.first()?;
    // Redaction keeps a name that follows its kind, even if a node has the same name.
    let names: Vec<String> = machines.iter().map(|name| format!("machine {name}")).collect();
    let message = format!("logs are missing from unreachable nodes: {}", names.join(", "));
    Some(Failure::unreachable(message).hint(format!("smartnode machine inspect {first}")))
}

fn parse_log_query(api: &ApiState, params: &Params<impl ops::Accepts<ops::LogsQuery>>) -> Result<LogQuery> {
    let now_ms = api.backends.stream.wall_ms();
    let time = |key: ops::Key<ops::LogsQuery, &str>| -> Result<Option<u64>> {
        let time = params.get::<TimeArg>(key, "a duration such as 10m, or a time such as 2026-01-31T12:00:00Z")?;
        Ok(time.map(|time| time.to_unix_ms(now_ms)))
    };
    Ok(LogQuery {
        tail: params.get(ops::LogsQuery::TAIL, "a number of lines")?,
        follow: params.flag(ops::LogsQuery::FOLLOW, false)?,
        since_ms: time(ops::LogsQuery::SINCE)?,
        until_ms: time(ops::LogsQuery::UNTIL)?,
    })
}

fn log_response(api: &ApiState, read: &Read, lines: BoxStream<'static, Result<LogLine>>, slot: StreamSlot) -> Response {
    let body = Body::from_stream(json_lines(lines, slot, Redaction::for_caller(&*api.backends.auth, &read.caller)));
    ([(CONTENT_TYPE, "application/x-ndjson")], body).into_response()
}

fn json_lines(
    lines: BoxStream<'static, Result<LogLine>>,
    StreamSlot { permit, revoked }: StreamSlot,
    redaction: Option<Redaction>,
) -> impl Stream<Item = std::result::Result<Vec<u8>, Infallible>> + Send {
    // The stream ends after the first error.
    let lines = stream::unfold((lines, redaction, Some(revoked)), |(mut lines, redaction, revoked)| async move {
        let mut revoked = revoked?;
        let next = tokio::select! {
            biased;
            () = &mut revoked => Err(access_revoked()),
            next = lines.next() => next?,
        };
        let revoked = next.is_ok().then_some(revoked);
        let mut text = match next {
            Ok(line) => serde_json::to_vec(&line),
            Err(failure) => serde_json::to_vec(&redact::redacted_problem(redaction.as_ref(), &failure)),
        }
        .unwrap_or_default();
        text.push(b'\n');
        Some((Ok(text), (lines, redaction, revoked)))
    });
    lines.inspect(move |_| {
        let _permit = &permit;
    })
}

fn take_upgrade(request: &mut Request) -> Result<OnUpgrade> {
    let is_requested = request.headers().get(UPGRADE).is_some_and(|value| value == UPGRADE_PROTOCOL);
    match request.extensions_mut().remove::<OnUpgrade>() {
        Some(upgrade) if is_requested => Ok(upgrade),
        _ => Err(Failure::invalid("Upgrade", "absent", format!("an HTTP upgrade to {UPGRADE_PROTOCOL}"))
            .hint("use the smartnode command; a reverse proxy must forward the Upgrade and Connection headers")),
    }
}

/// Calls `serve` with the connection after the 101 response is sent. The connection closes when the caller loses
/// access.
pub(super) fn serve_upgraded<F>(
    upgrade: OnUpgrade,
    StreamSlot { permit, revoked }: StreamSlot,
    serve: impl FnOnce(Upgraded) -> F + Send + 'static,
) where
    F: Future<Output = ()> + Send,
{
    tokio::spawn(async move {
        let _permit = permit;
        // An error only means that the client disconnected before the response.
        if let Ok(upgraded) = upgrade.await {
            tokio::select! {
                biased;
                () = revoked => {}
                () = serve(upgraded) => {}
            }
        }
    });
}

/// Responds with 101 and serves the upgraded connection.
fn switch_protocols<F>(
    upgrade: OnUpgrade,
    slot: StreamSlot,
    serve: impl FnOnce(Upgraded) -> F + Send + 'static,
) -> Response
where
    F: Future<Output = ()> + Send,
{
    serve_upgraded(upgrade, slot, serve);
    let mut response = StatusCode::SWITCHING_PROTOCOLS.into_response();
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("upgrade"));
    response.headers_mut().insert(UPGRADE, HeaderValue::from_static(UPGRADE_PROTOCOL));
    response
}

/// A request for a frame stream, in a handler of another package.
pub struct PendingUpgrade(OnUpgrade);

impl PendingUpgrade {
    pub async fn with_body<T: serde::de::DeserializeOwned>(mut request: Request) -> Result<(Self, T)> {
        let upgrade = take_upgrade(&mut request)?;
        let body = <JsonBody<T> as axum::extract::FromRequest<()>>::from_request(request, &()).await;
        let JsonBody(body) = body.map_err(|error| error.0)?;
        Ok((PendingUpgrade(upgrade), body))
    }

    /// Responds with 101, and connects the client to `stream`.
    pub fn relay(self, slot: StreamSlot, stream: Duplex) -> Response {
        switch_protocols(self.0, slot, |upgraded| relay_session(upgraded, stream))
    }
}

/// Copies in both directions and stops as soon as either side closes. Clients never half-close a session, so EOF means
/// a disconnect, which must also terminate the client's process.
async fn relay_session(upgraded: Upgraded, machine: Duplex) {
    let (mut from_client, mut to_client) = tokio::io::split(TokioIo::new(upgraded));
    let (mut from_machine, mut to_machine) = tokio::io::split(machine);
    tokio::select! {
        biased;
        _ = tokio::io::copy(&mut from_machine, &mut to_client) => {}
        _ = tokio::io::copy(&mut from_client, &mut to_machine) => {}
    }
    let _ = tokio::io::AsyncWriteExt::shutdown(&mut to_client).await;
}

/// Relays between a client and a machine's port until both close or the client disconnects.
///
/// Disconnects are normally detected by polling the socket. That does not work with TLS, or when the client's FIN is
/// queued behind data that the machine does not read. The timeouts of `proxy::copy_bidirectional` cover those cases.
async fn relay_forward(upgraded: Upgraded, machine: Duplex) {
    let upgraded = match upgraded.downcast::<TokioIo<UnixStream>>() {
        Ok(parts) => return relay_until_hangup(parts.io.into_inner(), parts.read_buf, machine).await,
        Err(upgraded) => upgraded,
    };
    match upgraded.downcast::<TokioIo<TcpStream>>() {
        Ok(parts) => relay_until_hangup(parts.io.into_inner(), parts.read_buf, machine).await,
        // Errors are expected: either end may reset a TCP connection at any time.
        Err(upgraded) => drop(proxy::copy_bidirectional(TokioIo::new(upgraded), machine, ProxyTimeouts::DEFAULT).await),
    }
}

async fn relay_until_hangup<S>(client: S, read_ahead: Bytes, machine: Duplex)
where
    S: AsyncRead + AsyncWrite + AsFd + Unpin,
{
    let Ok(client_fd) = client.as_fd().try_clone_to_owned() else { return };
    let (reader, writer) = tokio::io::split(client);
    let client = tokio::io::join(Cursor::new(read_ahead).chain(reader), writer);
    let (from_machine, to_machine) = tokio::io::split(machine);
    let progressed = AtomicBool::new(false);
    let to_machine = InspectWriter::new(to_machine, |_| progressed.store(true, Ordering::Relaxed));
    let machine = tokio::io::join(from_machine, to_machine);
    tokio::select! {
        biased;
        _ = proxy::copy_bidirectional(client, machine, ProxyTimeouts::DEFAULT) => {}
        () = wait_for_hangup(client_fd, &progressed) => {}
    }
}

/// Returns once the client has disconnected and the machine has stopped reading the remaining data. Each write to the
/// machine sets `progressed`. A half-close is not a disconnect.
///
/// Detects the disconnect with poll(2). The relay itself would miss it while blocked on a write to the machine.
async fn wait_for_hangup(client: OwnedFd, progressed: &AtomicBool) {
    let mut ticker = tokio::time::interval(FORWARD_POLL_INTERVAL);
    loop {
        ticker.tick().await;
        // poll(2) always reports hang-ups and errors, even with an empty event mask.
        let mut fds = [PollFd::new(client.as_fd(), PollFlags::empty())];
        if poll(&mut fds, PollTimeout::ZERO).is_ok_and(|ready| ready > 0) {
            break;
        }
    }
    progressed.store(true, Ordering::Relaxed);
    while progressed.swap(false, Ordering::Relaxed) {
        tokio::time::sleep(FORWARD_DRAIN_TIMEOUT).await;
    }
}

async fn exec(api: ApiState, read: Read, path: ResourcePath, mut request: Request) -> ApiResult<Response> {
    let (tenant, name) = api.authorize_resource(&read.caller, "machine", &path)?;
    let upgrade = take_upgrade(&mut request)?;
    let JsonBody(exec) = <JsonBody<Exec> as axum::extract::FromRequest<()>>::from_request(request, &()).await?;
    let slot = api.stream_slot(&read.caller)?;
    let machine = api.backends.stream.exec(&read, &tenant, &name, exec.validate()?).await?;
    Ok(switch_protocols(upgrade, slot, |upgraded| relay_session(upgraded, machine)))
}

async fn console(api: ApiState, read: Read, path: ResourcePath, mut request: Request) -> ApiResult<Response> {
    let (tenant, name) = api.authorize_resource(&read.caller, "machine", &path)?;
    let upgrade = take_upgrade(&mut request)?;
    let slot = api.stream_slot(&read.caller)?;
    let machine = api.backends.stream.console(&read, &tenant, &name).await?;
    Ok(switch_protocols(upgrade, slot, |upgraded| relay_session(upgraded, machine)))
}

async fn copy(api: ApiState, read: Read, path: ResourcePath, mut request: Request) -> ApiResult<Response> {
    let (tenant, name) = api.authorize_resource(&read.caller, "machine", &path)?;
    let upgrade = take_upgrade(&mut request)?;
    let JsonBody(files) = <JsonBody<CopyFiles> as axum::extract::FromRequest<()>>::from_request(request, &()).await?;
    let slot = api.stream_slot(&read.caller)?;
    let machine = api.backends.stream.copy(&read, &tenant, &name, files.validate()?).await?;
    Ok(switch_protocols(upgrade, slot, |upgraded| relay_session(upgraded, machine)))
}

async fn forward(
    api: ApiState,
    read: Read,
    params: Params<ops::ForwardPort>,
    path: ResourcePath,
    mut request: Request,
) -> ApiResult<Response> {
    let (tenant, name) = api.authorize_resource(&read.caller, "machine", &path)?;
    let upgrade = take_upgrade(&mut request)?;
    let port = params.get::<u16>(ops::ForwardPortQuery::PORT, "1 to 65535")?.filter(|port| *port > 0);
    let port = port.ok_or_else(|| Failure::invalid("port", "absent", "1 to 65535"))?;
    let slot = api.stream_slot(&read.caller)?;
    let machine = api.backends.stream.connect(&read, &tenant, &name, port).await?;
    Ok(switch_protocols(upgrade, slot, |upgraded| relay_forward(upgraded, machine)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;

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
        let fake = crate::fake::Fake::default();
        let id = NodeId([0x11; 32]).to_string();
        let named = with_node_name(&fake, event(&id));
        assert_eq!((named.subject, named.node.as_deref(), named.message.as_str()), (id, Some("n1"), "node n1 is up"));
        for other in ["web", &NodeId([0x22; 32]).to_string()] {
            assert_eq!(with_node_name(&fake, event(other)).node, None, "{other}");
        }
    }

    /// A forwarded connection: the client's end, the machine's end (with a 64-byte buffer), and the relay task.
    fn start_relay() -> (UnixStream, tokio::io::DuplexStream, tokio::task::JoinHandle<()>) {
        let (client, server) = UnixStream::pair().unwrap();
        let (near, machine) = tokio::io::duplex(64);
        (client, machine, tokio::spawn(relay_until_hangup(server, Bytes::from_static(b"ahead,"), Box::new(near))))
    }

    #[tokio::test(start_paused = true)]
    async fn dead_client_is_detected_when_the_machine_does_not_read() {
        let (mut client, machine, task) = start_relay();
        let stuck = tokio::time::timeout(FORWARD_DRAIN_TIMEOUT, client.write_all(&[0; 4 << 20])).await;
        assert!(stuck.is_err() && !task.is_finished(), "a client that is there may wait");
        drop(client);
        tokio::time::timeout(FORWARD_POLL_INTERVAL * 2 + FORWARD_DRAIN_TIMEOUT, task)
            .await
            .expect("it is noticed")
            .unwrap();
        drop(machine);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_machine_receives_all_data_after_client_disconnects() {
        let (mut client, mut machine, task) = start_relay();
        client.write_all(&[b'x'; 1000]).await.unwrap();
        // Both sides have closed, which is indistinguishable from a client disconnect.
        machine.shutdown().await.unwrap();
        drop(client);
        let (mut total, mut buffer) = (0, [0; 64]);
        loop {
            tokio::time::sleep(FORWARD_DRAIN_TIMEOUT / 2).await;
            match machine.read(&mut buffer).await.unwrap() {
                0 => break,
                count => total += count,
            }
        }
        assert_eq!(total, 1006);
        task.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn half_close_keeps_the_relay_open_and_data_arrives() {
        let (mut client, mut machine, task) = start_relay();
        client.write_all(&[b'x'; 1000]).await.unwrap();
        client.shutdown().await.unwrap();
        tokio::time::sleep(FORWARD_POLL_INTERVAL * 2 + FORWARD_DRAIN_TIMEOUT).await;
        assert!(!task.is_finished(), "a client that has ended its half waits for the answer");
        drop(client);
        tokio::time::sleep(FORWARD_POLL_INTERVAL).await;
        let mut received = vec![];
        machine.read_to_end(&mut received).await.unwrap();
        assert_eq!((&received[..7], received.len()), (&b"ahead,x"[..], 1006));
        drop(machine);
        tokio::time::timeout(FORWARD_POLL_INTERVAL, task).await.expect("both have ended").unwrap();
    }
}
