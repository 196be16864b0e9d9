//! Sinks and alarms through the admin port. [`sending`] tells sinks what happens.

mod commands;
mod messages;
mod progress;
pub mod sending;
mod target;

use async_trait::async_trait;
use fabric::model::Name;
use fabric::rpc::Refusal;
use fabric::seams::draw;
use raft_store::command::{self, Policy, PolicyAsk, PolicyKey, PolicyKind};
use raft_store::state::{PolicyRecord, SINK_HEALTH_LEVEL, State};
use smartnode_api::backend::*;
use smartnode_api::failure::Failure;
use smartnode_api::types::{Alarm, Alarms, Mute, MuteAlarms, PutSink, Sink, SinkDrops, Topic};
use smartnode_outward::address::{Address, Format};
use smartnode_outward::forms::secret_text;
use smartnode_tend::troubles::look::look;
use smartnode_tend::troubles::policies::muted_until;

use super::NodeBackend;

/// Most kinds in a filter, and the longest one.
const KINDS_MAX: [usize; 2] = [32, 64];
/// Longest mute.
const MUTE_MS_MAX: u64 = 30 * 24 * 3_600_000;
/// Longest name of what is muted, and longest reason.
const MUTE_BYTES_MAX: usize = 400;
/// Alarms in an answer.
const SHOWN_MAX: usize = 100;

const TOPICS: [(Topic, command::Topic); 5] = [
    (Topic::Alarms, command::Topic::Alarms),
    (Topic::Events, command::Topic::Events),
    (Topic::Audit, command::Topic::Audit),
    (Topic::Usage, command::Topic::Usage),
    (Topic::Logs, command::Topic::Logs),
];

fn view(key: &PolicyKey, sink: &command::Sink) -> Sink {
    Sink {
        name: key.name.clone(),
        tenant: key.tenant.as_ref().map(ToString::to_string),
        target: sink.shown.clone(),
        format: sink.format.clone(),
        topics: TOPICS.iter().filter(|(_, topic)| sink.topics.contains(topic)).map(|(topic, _)| *topic).collect(),
        kinds: sink.kinds.clone(),
        commands: sink.takes_commands,
        ..Sink::default()
    }
}

fn shown(state: &State, record: &PolicyRecord) -> Option<Sink> {
    let health = &record.health;
    let drops = || SinkDrops { count: health.dropped, last_ms: health.dropped_ms, reason: health.drop_reason.clone() };
    Some(Sink {
        sent_to: record.mark,
        trouble: state.policy_error(record).map(|(reason, _)| reason),
        dropped: (health.dropped > 0).then(drops),
        test_error: health.test_error.clone(),
        revision: record.revision,
        ..view(&record.key, record.sink()?)
    })
}

/// Checks the parts of a sink against each other.
fn check(asked: &PutSink, format: Format, is_of_tenant: bool, is_by_tenant: bool) -> Result<()> {
    let is_kind = |kind: &String| {
        let word = kind.strip_suffix('*').unwrap_or(kind);
        (1..=KINDS_MAX[1]).contains(&word.len()) && word.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-')
    };
    let gets = |topic| asked.topics.contains(&topic);
    let broken = [
        (format == Format::Amqp && is_by_tenant, "address", "only operators connect the cluster to a broker"),
        (
            asked.commands && (format != Format::Amqp || is_of_tenant),
            "commands",
            "they come from a broker, for the whole cluster",
        ),
        (
            gets(Topic::Audit) && is_of_tenant,
            "topics",
            "the audit goes to sinks of the cluster; events tell a tenant who did what",
        ),
        (
            gets(Topic::Logs) && !matches!(format, Format::Otlp | Format::Syslog),
            "topics",
            "logs go out as otlp or syslog",
        ),
        (
            gets(Topic::Usage) && !matches!(format, Format::CloudEvents | Format::Amqp),
            "topics",
            "usage goes out as cloudevents or amqp",
        ),
        (
            asked.kinds.len() > KINDS_MAX[0] || !asked.kinds.iter().all(is_kind),
            "kinds",
            "at most 32, such as machine-moved or machine-*",
        ),
        (
            !asked.kinds.is_empty() && !gets(Topic::Events) && !gets(Topic::Audit),
            "kinds",
            "they choose among events and the audit",
        ),
    ];
    broken.into_iter().find(|(is, ..)| *is).map_or(Ok(()), |(_, field, rule)| Err(Failure::invalid(field, "...", rule)))
}

fn is_in(state: &State, of: Option<&Name>, scope: Option<&Name>) -> bool {
    scope.is_none_or(|scope| of.is_some_and(|of| state.is_within(of, scope)))
}

impl NodeBackend {
    fn check_tls_options(&self, address: &Address) -> Result<()> {
        let invalid = |rule| Refusal::new("invalid", format!("invalid sink address: {rule}")).field("address", "...");
        // An older leader would ignore the options.
        if address.check_tls_options().map_err(invalid)?
            && self.cluster.ledger.read(|state| state.settings.feature_level) < SINK_HEALTH_LEVEL
        {
            let message = "tls= and fingerprint= require version 0.5 on all nodes";
            return Err(Failure::new(fabric::codes::FEATURE_LEVEL, message).hint("smartnode node list"));
        }
        Ok(())
    }

    fn known_sink(&self, key: &PolicyKey) -> Option<Sink> {
        self.cluster.ledger.read(|state| shown(state, state.policies.get(key)?))
    }
}

#[async_trait]
impl SinkBackend for NodeBackend {
    async fn list_sinks(&self, read: &Read, tenant: Option<&Name>, query: &Query) -> Result<Page<Sink>> {
        self.fresh(read).await?;
        tenant.map_or(Ok(()), |tenant| self.check_tenant(tenant))?;
        let mut all: Vec<(String, Sink)> = self.cluster.ledger.read(|state| {
            let own =
                state.policies_of(PolicyKind::Sink).filter(|it| tenant.is_none() || it.key.tenant.as_ref() == tenant);
            let key = |sink: &Sink| format!("{}/{}", sink.tenant.as_deref().unwrap_or_default(), sink.name);
            own.filter_map(|record| shown(state, record)).map(|sink| (key(&sink), sink)).collect()
        });
        all.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(self.page(query, all.into_iter()))
    }

    async fn put_sink(&self, write: &Write, tenant: Option<&Name>, name: &Name, asked: PutSink) -> Result<Sink> {
        let address = Address::parse(&asked.address, asked.format.as_deref());
        let address = address.map_err(|rule| Failure::invalid("address", "...", rule))?;
        self.check_tls_options(&address)?;
        let is_by_tenant = matches!(write.caller.rights, Rights::Tenant(_));
        check(&asked, address.format, tenant.is_some(), is_by_tenant)?;
        if tenant.is_some_and(|tenant| is_by_tenant && !self.fence(tenant)(address.host())) {
            let refused = Failure::denied(format!("{} is not open to this tenant", address.host()));
            return Err(refused.hint("name a public server, or ask an operator to open its network"));
        }
        let (key, secret) =
            (PolicyKey::new(PolicyKind::Sink, tenant, name.as_str()), draw::<32>(&*self.context.seams.entropy));
        let topics = if asked.topics.is_empty() { vec![Topic::Alarms] } else { asked.topics };
        let sink = command::Sink {
            shown: address.shown(),
            sealed: self.close_sink(&key, &secret, &asked.address)?,
            format: address.format.word().to_owned(),
            topics: TOPICS.iter().filter(|(topic, _)| topics.contains(topic)).map(|(_, topic)| *topic).collect(),
            kinds: asked.kinds,
            takes_commands: asked.commands,
        };
        // Each request draws another secret, so a repeated one is carried out again: the answer must have the one that holds.
        let once = Write { idempotency: None, ..write.clone() };
        let revision =
            self.ask_policy(&once, PolicyAsk::Put { key: key.clone(), policy: Policy::Sink(sink.clone()) }).await?;
        let secret = (address.format == Format::CloudEvents && !write.dry_run).then(|| secret_text(&secret));
        let sent_to = self.known_sink(&key).map_or(revision, |known| known.sent_to);
        Ok(Sink { secret, revision, sent_to, ..view(&key, &sink) })
    }

    async fn test_sink(&self, write: &Write, tenant: Option<&Name>, name: &Name) -> Result<Sink> {
        let key = PolicyKey::new(PolicyKind::Sink, tenant, name.as_str());
        let revision = self.ask_policy(write, PolicyAsk::Test(key.clone())).await?;
        Ok(Sink {
            revision,
            trouble: None,
            test_error: None,
            ..self.known_sink(&key).ok_or_else(|| Failure::not_found("sink", name))?
        })
    }

    async fn delete_sink(&self, write: &Write, tenant: Option<&Name>, name: &Name) -> Result<()> {
        self.set_policy(write, PolicyKey::new(PolicyKind::Sink, tenant, name.as_str()), None).await
    }

    async fn alarms(&self, read: &Read, tenant: Option<&Name>) -> Result<Alarms> {
        self.fresh(read).await?;
        tenant.map_or(Ok(()), |tenant| self.check_tenant(tenant))?;
        let (mut troubles, now_ms) =
            (look(&self.cluster, &self.hosting).await.unwell.troubles, self.cluster.ledger.now_ms());
        Ok(self.cluster.ledger.read(|state| {
            troubles.retain(|trouble| is_in(state, trouble.tenant.as_ref(), tenant));
            let count = troubles.len() as u32;
            let items = troubles.into_iter().take(SHOWN_MAX);
            let items = items.map(|it| Alarm { muted_until_ms: muted_until(state, &it, now_ms), trouble: it.shown() });
            let mutes = state.policies_of(PolicyKind::Mute).filter(|it| is_in(state, it.key.tenant.as_ref(), tenant));
            let mutes = mutes.filter_map(|record| match &record.policy {
                Policy::Mute { until_ms, reason } if *until_ms > now_ms => {
                    let (what, tenant) = (record.key.name.clone(), record.key.tenant.as_ref().map(ToString::to_string));
                    Some(Mute { what, tenant, until_ms: *until_ms, why: reason.clone() })
                }
                _ => None,
            });
            Alarms { items: items.collect(), count, mutes: mutes.take(10 * SHOWN_MAX).collect() }
        }))
    }

    async fn mute(
        &self,
        write: &Write,
        tenant: Option<&Name>,
        MuteAlarms { what, for_ms, why }: MuteAlarms,
    ) -> Result<()> {
        for (field, text, least) in [("what", &what, 1), ("why", &why, 0)] {
            if !(least..=MUTE_BYTES_MAX).contains(&text.len()) || text.contains(char::is_control) {
                return Err(Failure::invalid(field, text, format!("one line of {least} to {MUTE_BYTES_MAX} bytes")));
            }
        }
        if for_ms > MUTE_MS_MAX {
            return Err(Failure::invalid("for_ms", for_ms, "30 days at most"));
        }
        let mute = (for_ms > 0).then(|| Policy::Mute { until_ms: self.cluster.ledger.now_ms() + for_ms, reason: why });
        self.set_policy(write, PolicyKey::new(PolicyKind::Mute, tenant, &what), mute).await
    }
}
