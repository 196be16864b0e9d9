//! Admin API for sinks and alerts. [`sending`] delivers the messages.

mod batch;
mod commands;
mod log_forwarding;
mod messages;
pub(crate) mod no_leader;
mod progress;
pub(crate) mod sending;
mod target;
#[cfg(test)]
mod tests;

use std::sync::{Arc, Weak};

use fabric::model::Name;
use fabric::{Code, NodeId, Refusal, random_bytes};
use raft_store::command::{self, PolicyKey};
use raft_store::policies::mutes;
use raft_store::policies::sinks::{self, SinkRecord};
use raft_store::state::State;
use smartnode_api::handler::*;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops::{self, MuteAlarms};
use smartnode_api_types::types::{
    AcknowledgeAlert, Alarm, Alarms, List, Mute, PutSink, Sink, SinkDrops, Topic, parse_name,
};
use smartnode_cluster::MergeStore;

use crate::alerts::collector::{AlertSnapshot, collect, tenant_of};
use crate::alerts::identity::key_text;
use crate::alerts::policies::{ACKNOWLEDGED_PREFIX, acknowledgement, muted_until};
use crate::alerts::{Alert, api_alert};
use crate::handle::Telemetry;
use crate::outbox::alerts::first_fork;
use crate::outbox::{Outbox, View};
use crate::outbox_reads;
use crate::state::usage::UsageBatchV1;
use crate::transport::address::{Address, Format};
use crate::transport::formats::secret_text;

/// Maximum number of kinds in a filter, and maximum length of each.
const KINDS_MAX: [usize; 2] = [32, 64];
/// Maximum mute duration.
const MUTE_MS_MAX: u64 = 30 * 24 * 3_600_000;
/// Maximum length of a mute's target and of its reason.
const MUTE_BYTES_MAX: usize = 400;
/// Maximum alarms in a response.
const RESPONSE_ALARMS_MAX: usize = 100;

const TOPICS: [(Topic, command::Topic); 5] = [
    (Topic::Alarms, command::Topic::Alarms),
    (Topic::Events, command::Topic::Events),
    (Topic::Audit, command::Topic::Audit),
    (Topic::Usage, command::Topic::Usage),
    (Topic::Logs, command::Topic::Logs),
];

fn sink_view(key: &PolicyKey, sink: &command::Sink) -> Sink {
    Sink {
        name: key.name.clone(),
        tenant: key.tenant.as_ref().map(ToString::to_string),
        target: sink.display_url.clone(),
        format: sink.format.clone(),
        topics: TOPICS.iter().filter(|(_, topic)| sink.topics.contains(topic)).map(|(topic, _)| *topic).collect(),
        kinds: sink.kinds.clone(),
        commands: sink.accepts_commands,
        ..Sink::default()
    }
}

/// Queues a node's usage batch for the sinks that subscribe to usage. `previous` is the node's preceding batch.
pub(crate) fn enqueue_usage(
    telemetry: &Telemetry,
    node: NodeId,
    previous: u64,
    batch: &UsageBatchV1,
) -> std::result::Result<(), Refusal> {
    let state = telemetry.cluster.ledger().read(State::clone);
    let has_sink = state.sinks().any(|record| record.subscribes(&[command::Topic::Usage]));
    if has_sink { telemetry.outbox.append_usage(&state, node, previous, batch) } else { Ok(()) }
}

/// A sink's progress according to one replica, for the simulator's invariants.
#[derive(Debug, Default)]
pub struct SinkProgress {
    /// The ledger index up to which entries count as delivered.
    pub index: u64,
    /// The message ids of the alert events that count as delivered.
    pub delivered_alerts: Vec<String>,
    pub queued_alerts: Vec<String>,
    /// The first alert event that a node wrote without having an earlier event of another node.
    pub first_fork: Option<u64>,
    pub has_queued_usage: bool,
}

/// The progress of a cluster sink that subscribes to alerts and usage.
pub fn sink_progress(state: &State, store: &MergeStore, record: &SinkRecord) -> SinkProgress {
    let outbox = Outbox::new(store.clone(), 0);
    let view = outbox.view();
    let position = view.statuses.status(state, record).position;
    let has_queued_usage = state.needs_sink_handover() || !position.usage.covers_all(&view.usage.end);
    let events: Vec<_> = view.alerts.items.iter().filter_map(|item| outbox.read_alert(&view.alerts, item)).collect();
    let first_fork = first_fork(&events);
    let mut progress = SinkProgress { index: position.index, first_fork, has_queued_usage, ..SinkProgress::default() };
    for event in events.iter().filter(|it| it.index >= record.watermark && !it.is_silent && it.only_for.is_none()) {
        match position.alerts.covers(event.id) {
            true => progress.delivered_alerts.push(event.id.alert_id()),
            false => progress.queued_alerts.push(event.id.alert_id()),
        }
    }
    progress
}

fn status_view(state: &State, outbox: &View, record: &SinkRecord) -> Sink {
    let health = outbox.statuses.status(state, record);
    let drops = || SinkDrops { count: health.dropped, last_ms: health.dropped_ms, reason: health.drop_reason.clone() };
    Sink {
        sent_to: health.position.index,
        error: health.current_error().map(|(reason, _)| reason),
        dropped: (health.dropped > 0).then(drops),
        test_error: health.test_error.clone(),
        revision: record.revision,
        ..sink_view(&record.key, record.sink())
    }
}

/// The error omits the value, since an address may contain a password.
fn invalid_sink(field: &str, message: &str) -> Failure {
    Refusal::new(Code::Invalid, message).field(field, "...").into()
}

/// Validates that a sink's options are compatible.
fn validate_sink(params: &PutSink, format: Format, is_tenant_sink: bool, caller_is_tenant: bool) -> Result<()> {
    let is_kind = |kind: &String| {
        let prefix = kind.strip_suffix('*').unwrap_or(kind);
        (1..=KINDS_MAX[1]).contains(&prefix.len())
            && prefix.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-')
    };
    let subscribes = |topic| params.topics.contains(&topic);
    let rules = [
        (format == Format::Amqp && caller_is_tenant, "address", "only operators can create AMQP sinks"),
        (
            params.commands && (format != Format::Amqp || is_tenant_sink),
            "commands",
            "only cluster-wide AMQP sinks can accept commands",
        ),
        (
            subscribes(Topic::Audit) && is_tenant_sink,
            "topics",
            "only a cluster-wide sink can receive the `audit` topic; for a tenant's sink, use the `events` topic",
        ),
        (
            subscribes(Topic::Logs) && !matches!(format, Format::Otlp | Format::Syslog),
            "topics",
            "the logs topic requires the otlp or syslog format",
        ),
        (
            subscribes(Topic::Usage) && !matches!(format, Format::CloudEvents | Format::Amqp),
            "topics",
            "a sink with the `usage` topic must use the `cloudevents` or `amqp` format",
        ),
        (
            params.kinds.len() > KINDS_MAX[0] || !params.kinds.iter().all(is_kind),
            "kinds",
            "expected at most 32 event kinds, such as machine-moved or machine-*",
        ),
        (
            !params.kinds.is_empty() && !subscribes(Topic::Events) && !subscribes(Topic::Audit),
            "kinds",
            "to filter by event kind, the sink must subscribe to the `events` or `audit` topic",
        ),
    ];
    rules
        .into_iter()
        .find(|(is_broken, ..)| *is_broken)
        .map_or(Ok(()), |(_, field, rule)| Err(invalid_sink(field, rule)))
}

fn is_in_scope(state: &State, tenant: Option<&Name>, scope: Option<&Name>) -> bool {
    scope.is_none_or(|scope| tenant.is_some_and(|tenant| state.is_within(tenant, scope)))
}

impl Telemetry {
    async fn find_sink(&self, key: &PolicyKey) -> Option<Sink> {
        let outbox = outbox_reads::summary(self).await.unwrap_or_default();
        self.cluster.ledger().read(|state| Some(status_view(state, &outbox, &state.sink(key)?)))
    }
}

pub(crate) fn routes(handle: &Weak<Telemetry>) -> Vec<Route> {
    vec![
        bind_method(ops::ListSinks, handle, Telemetry::list_sinks),
        bind_method(ops::PutSink, handle, Telemetry::put_sink),
        bind_method(ops::TestSink, handle, Telemetry::test_sink),
        bind_method(ops::DeleteSink, handle, Telemetry::delete_sink),
        bind_method(ops::ListAlerts, handle, Telemetry::list_alerts),
        bind_method(ops::AcknowledgeAlert, handle, Telemetry::acknowledge_alert),
        bind_method(ops::MuteAlerts, handle, Telemetry::mute_alerts),
    ]
}

impl Telemetry {
    async fn list_sinks(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        params: Params<ops::ListSinks>,
    ) -> Result<Json<List<Sink>>> {
        let scope = api.tenant_scope(&read.caller, &params)?;
        let tenant = scope.as_ref();
        self.requests.prepare_read(&read).await?;
        tenant.map_or(Ok(()), |tenant| self.requests.check_tenant(tenant))?;
        let unavailable =
            || Failure::new(Code::NotReady, "no voter returned the status of sinks").hint("smartnode status");
        let outbox = outbox_reads::summary(&self).await.ok_or_else(unavailable)?;
        let key = |sink: &Sink| format!("{}/{}", sink.tenant.as_deref().unwrap_or_default(), sink.name);
        let mut all: Vec<(String, Sink)> = self.cluster.ledger().read(|state| {
            let own = state.sinks().filter(|it| tenant.is_none() || it.key.tenant.as_ref() == tenant);
            own.map(|record| status_view(state, &outbox, &record)).map(|sink| (key(&sink), sink)).collect()
        });
        all.sort_by(|a, b| a.0.cmp(&b.0));
        let page = self.requests.paginate(&query, all.into_iter());
        Ok(Json(List::from_page(page, key)))
    }

    async fn put_sink(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::PutSink>,
        PathParams(name): PathParams<String>,
        JsonBody(sink): JsonBody<PutSink>,
    ) -> Result<Json<Sink>> {
        let (tenant, name) = (api.tenant_scope(&write.caller, &params)?, parse_name("sink", &name)?);
        self.save_sink(&write, tenant.as_ref(), &name, sink).await.map(Json)
    }

    /// Creates or replaces a sink of a tenant, or of the cluster.
    pub async fn save_sink(&self, write: &Write, tenant: Option<&Name>, name: &Name, params: PutSink) -> Result<Sink> {
        let address = Address::parse(&params.address, params.format.as_deref());
        let address = address.map_err(|rule| invalid_sink("address", &format!("invalid sink address: {rule}")))?;
        address.check_tls_options().map_err(|rule| {
            Refusal::new(Code::Invalid, format!("invalid sink address: {rule}")).field("address", "...")
        })?;
        let caller_is_tenant = matches!(write.caller.rights, Rights::Tenant(_));
        validate_sink(&params, address.format, tenant.is_some(), caller_is_tenant)?;
        if tenant.is_some_and(|tenant| caller_is_tenant && !self.sink_host_filter(tenant)(address.host())) {
            let refused = Failure::denied(format!("this tenant is not allowed to connect to {}", address.host()));
            return Err(refused.hint("use a public server, or ask an operator to allow egress to its network"));
        }
        let (key, secret) = (sinks::key(tenant, name.as_str()), random_bytes::<32>(&*self.cluster.seams().entropy));
        let topics = if params.topics.is_empty() { vec![Topic::Alarms] } else { params.topics };
        let sink = command::Sink {
            display_url: address.redacted(),
            sealed: self.seal_sink(&key, &secret, &params.address)?,
            format: address.format.as_str().to_owned(),
            topics: TOPICS.iter().filter(|(topic, _)| topics.contains(topic)).map(|(_, topic)| *topic).collect(),
            kinds: params.kinds,
            accepts_commands: params.commands,
        };
        // Drop the idempotency key, so that a retry is executed again. Each request generates a new secret, and the
        // response must contain the one that is stored.
        let unkeyed = Write { idempotency: None, ..write.clone() };
        let revision = self.requests.write_policy(&unkeyed, sinks::set(key.clone(), Some(sink.clone()))).await?;
        let secret = (address.format == Format::CloudEvents && !write.dry_run).then(|| secret_text(&secret));
        let sent_to = self.find_sink(&key).await.map_or(revision, |stored| stored.sent_to);
        Ok(Sink { secret, revision, sent_to, ..sink_view(&key, &sink) })
    }

    async fn test_sink(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::TestSink>,
        PathParams(name): PathParams<String>,
    ) -> Result<Json<Sink>> {
        let (tenant, name) = (api.tenant_scope(&write.caller, &params)?, parse_name("sink", &name)?);
        let key = sinks::key(tenant.as_ref(), name.as_str());
        let revision = self.requests.write_policy(&write, sinks::send_test(key.clone())).await?;
        Ok(Json(Sink {
            revision,
            error: None,
            test_error: None,
            ..self.find_sink(&key).await.ok_or_else(|| Failure::not_found("sink", &name))?
        }))
    }

    async fn delete_sink(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::DeleteSink>,
        PathParams(name): PathParams<String>,
    ) -> Result<StatusCode> {
        let (tenant, name) = (api.tenant_scope(&write.caller, &params)?, parse_name("sink", &name)?);
        self.requests.set_policy(&write, sinks::set(sinks::key(tenant.as_ref(), name.as_str()), None)).await?;
        Ok(StatusCode::NO_CONTENT)
    }

    async fn list_alerts(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::ListAlerts>,
    ) -> Result<Json<Alarms>> {
        let scope = api.tenant_scope(&read.caller, &params)?;
        let tenant = scope.as_ref();
        self.requests.prepare_read(&read).await?;
        tenant.map_or(Ok(()), |tenant| self.requests.check_tenant(tenant))?;
        let AlertSnapshot { report, observed, .. } = collect(&self).await;
        let (mut alerts, now_ms) = (report.alerts, self.cluster.ledger().now_ms());
        Ok(Json(self.cluster.ledger().read(|state| {
            alerts.retain(|alert| is_in_scope(state, alert.tenant.as_ref(), tenant));
            let (count, reader) = (alerts.len() as u32, tenant_of(&read.caller.rights));
            let active: Vec<_> = alerts.iter().map(Alert::key).collect();
            let open = observed.reported.open().map(|event| &event.update);
            let open = open.filter(|it| is_in_scope(state, it.key.tenant.as_ref(), tenant));
            let resolving = open.filter(|it| !active.contains(&it.key)).take(RESPONSE_ALARMS_MAX);
            let resolving = resolving.map(|it| api_alert(&it.key, it.reason.clone(), Some(it.since_ms))).collect();
            let items = alerts.into_iter().take(RESPONSE_ALARMS_MAX);
            let items = items.map(|it| Alarm {
                muted_until_ms: muted_until(state, &it, reader, now_ms),
                alert: it.into_api(state, reader),
            });
            let mutes = state.mutes().filter(|it| is_in_scope(state, it.key.tenant.as_ref(), tenant));
            let mutes = mutes.filter(|it| it.value.until_ms > now_ms && !it.key.name.starts_with(ACKNOWLEDGED_PREFIX));
            let mutes = mutes.map(|it| Mute {
                what: it.key.name.clone(),
                tenant: it.key.tenant.as_ref().map(ToString::to_string),
                until_ms: it.value.until_ms,
                why: it.value.reason,
            });
            Alarms { items: items.collect(), count, resolving, mutes: mutes.take(10 * RESPONSE_ALARMS_MAX).collect() }
        })))
    }

    async fn acknowledge_alert(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::AcknowledgeAlert>,
        JsonBody(request): JsonBody<AcknowledgeAlert>,
    ) -> Result<StatusCode> {
        let scope = api.tenant_scope(&write.caller, &params)?;
        let (tenant, key) = (scope.as_ref(), request.key.as_str());
        if key.len() > MUTE_BYTES_MAX {
            return Err(Failure::invalid("key", key, format!("at most {MUTE_BYTES_MAX} bytes")));
        }
        self.requests.prepare_read(&Read { caller: write.caller.clone(), linearizable: true }).await?;
        let (alerts, state) = (collect(&self).await.report.alerts, self.cluster.ledger().read(State::clone));
        let alert =
            alerts.iter().find(|it| key_text(&it.key()) == key && is_in_scope(&state, it.tenant.as_ref(), tenant));
        let alert = alert.ok_or_else(|| Failure::not_found("alert", key).hint("smartnode alert list"))?;
        if !alert.can_acknowledge(&state) {
            let message = format!("cannot acknowledge alert {key}: the problem is ongoing");
            return Err(Failure::new(Code::Conflict, message).hint(format!("smartnode alert mute {key}")));
        }
        if let Some(command) = alert.loss_acknowledgement(&state) {
            return self.requests.write(&write, command).await.map(|_| StatusCode::NO_CONTENT);
        }
        let ((name, reason), until_ms) = (acknowledgement(alert), self.cluster.ledger().now_ms() + MUTE_MS_MAX);
        self.requests
            .set_policy(&write, mutes::set(alert.tenant.as_ref(), &name, Some(mutes::Mute { until_ms, reason })))
            .await?;
        Ok(StatusCode::NO_CONTENT)
    }

    async fn mute_alerts(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        params: Params<ops::MuteAlerts>,
        JsonBody(MuteAlarms { what: target, for_ms, why: reason }): JsonBody<MuteAlarms>,
    ) -> Result<StatusCode> {
        let tenant = api.tenant_scope(&write.caller, &params)?;
        for (field, text, min_len) in [("what", &target, 1), ("why", &reason, 0)] {
            if !(min_len..=MUTE_BYTES_MAX).contains(&text.len()) || text.contains(char::is_control) {
                return Err(Failure::invalid(field, text, format!("one line of {min_len} to {MUTE_BYTES_MAX} bytes")));
            }
        }
        if for_ms > MUTE_MS_MAX {
            return Err(Failure::invalid("for_ms", for_ms, "at most 30 days"));
        }
        State::check_mute_name(tenant.as_ref(), &target)?;
        let mute = (for_ms > 0).then(|| mutes::Mute { until_ms: self.cluster.ledger().now_ms() + for_ms, reason });
        self.requests.set_policy(&write, mutes::set(tenant.as_ref(), &target, mute)).await?;
        Ok(StatusCode::NO_CONTENT)
    }
}
