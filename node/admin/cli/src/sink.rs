//! The `sink` and `alert` commands: notification destinations and active alerts.

use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use fabric::human;
use serde_json::json;
use smartnode_api_types::ops::{self, Accepts, Call, MuteAlarms};
use smartnode_api_types::types::{Alarms, PutSink, Sink, Topic};
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_settings::units;
use tokio::time::{Instant, sleep};

use super::lists::{list_all, print_all};
use super::output::{self, Row};
use super::session::Session;
use super::stdin::read_url;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum SinkCommand {
    /// Create or update a sink
    ///
    /// The sink covers the whole cluster, or only the tenant given by --tenant. An existing sink keeps the settings
    /// that you omit.
    #[command(visible_alias = "add")]
    Create(CreateSinkArgs),
    /// List sinks and their delivery status
    #[command(visible_alias = "ls")]
    List,
    /// Send a test message and wait for its delivery
    Test {
        /// Name of the sink.
        name: String,
    },
    /// Delete a sink
    #[command(visible_alias = "rm")]
    Delete {
        /// Name of the sink.
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct CreateSinkArgs {
    /// Name of the sink
    name: String,
    /// Destination: https://HOST/PATH, smtp://USER:PASSWORD@HOST?from=A&to=B, syslog://HOST or
    /// amqp://USER:PASSWORD@HOST; - reads it from standard input
    address: String,
    /// Message format for HTTP destinations [default: detected from the URL, or cloudevents]
    #[arg(long, value_parser = ["cloudevents", "slack", "discord", "ntfy", "otlp"])]
    format: Option<String>,
    /// Topics to send (repeatable) [default: alerts]
    #[arg(long = "topic", value_name = "TOPIC", value_delimiter = ',', value_parser = topic_parser())]
    topics: Vec<Topic>,
    /// Send only events of this kind, such as machine-moved or 'machine-*'; "all" removes the filter (repeatable)
    #[arg(long = "kind", value_name = "KIND", value_delimiter = ',')]
    kinds: Vec<String>,
    /// Also accept API requests from the AMQP queue smartnode.commands; =false turns this off
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    commands: Option<bool>,
    /// Reset the omitted settings of an existing sink to their defaults
    #[arg(long)]
    replace: bool,
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum AlertCommand {
    /// List active alerts and mutes
    #[command(visible_alias = "ls")]
    List,
    /// Close an alert about lost writes, a rollback or a failed job
    #[command(visible_alias = "acknowledge")]
    Ack {
        /// Key of the alert, as shown by alert list
        key: String,
    },
    /// Mute alert notifications temporarily
    Mute {
        /// Alerts to mute: "all", a kind (volume), a resource (node/n2), a code (node-down) or an alert's key
        #[arg(value_name = "SELECTOR")]
        what: String,
        /// Duration of the mute, at most 30d
        #[arg(long = "for", value_name = "DURATION", value_parser = units::parse_duration, default_value = "2h")]
        length: Duration,
        /// Reason to show to other users [default: unchanged]
        #[arg(long = "reason", value_name = "TEXT")]
        why: Option<String>,
    },
    /// Remove a mute
    Unmute {
        /// Selector that was given to alert mute
        #[arg(value_name = "SELECTOR")]
        what: String,
    },
}

/// The topics by their names on the command line. The API's name for `alerts` is `alarms`.
fn topic_names() -> [(&'static str, Topic); 5] {
    Topic::ALL.map(|(name, topic)| (if topic == Topic::Alarms { "alerts" } else { name }, topic))
}

fn topic_parser() -> impl TypedValueParser<Value = Topic> {
    let parse = |word: String| {
        topic_names().into_iter().find(|(name, _)| *name == word).map_or(Topic::Alarms, |(_, topic)| topic)
    };
    PossibleValuesParser::new(topic_names().map(|(name, _)| name)).map(parse)
}

fn qualified_name(tenant: Option<&String>, name: &str) -> String {
    tenant.map_or_else(|| name.to_owned(), |tenant| format!("{tenant}/{name}"))
}

impl Row for Sink {
    const COLUMNS: &'static [&'static str] = &["name", "address", "format", "topics", "dropped", "state"];
    fn name(&self) -> String {
        self.name.clone()
    }
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let topics = topic_names().into_iter().filter(|(_, topic)| self.topics.contains(topic)).map(|(name, _)| name);
        let subscriptions: Vec<&str> =
            topics.chain(self.kinds.iter().map(String::as_str)).chain(self.commands.then_some("(commands)")).collect();
        let state = match (&self.error, &self.dropped) {
            (Some(reason), _) => format!("failing: {reason}"),
            (None, Some(drops)) => format!("last drop {}: {}", human::age(now_ms, drops.last_ms), drops.reason),
            (None, None) => "ok".to_owned(),
        };
        let dropped = self.dropped.as_ref().map_or(0, |drops| drops.count).to_string();
        let name = qualified_name(self.tenant.as_ref(), &self.name);
        vec![name, self.target.clone(), self.format.clone(), subscriptions.join(", "), dropped, state]
    }
}

/// Limits a request to the tenant that the user selected, if any.
pub(crate) fn scoped<O: Accepts<ops::TenantScope>>(session: &Session, call: Call<O>) -> Call<O> {
    call.with_each(ops::TenantScope::TENANT, session.global.tenant.as_deref())
}

async fn send_test(session: &mut Session, name: &str) -> Result<()> {
    let tested = session.write(scoped(session, ops::TestSink::at(name))).await?;
    let deadline = Instant::now() + session.global.timeout;
    let failed = |reason: String| {
        CliError::new(Exit::Failed, format!("test of sink {name} failed: {}", reason.replace('\n', " ")))
    };
    while !session.global.dry_run {
        let all = list_all(session, scoped(session, ops::ListSinks::at())).await?.items;
        match all
            .into_iter()
            .find(|it| (&it.name, &it.tenant) == (&tested.name, &tested.tenant) && it.revision >= tested.revision)
        {
            Some(Sink { test_error: Some(reason), .. }) => return Err(failed(reason)),
            Some(sink) if sink.sent_to >= tested.revision => break,
            Some(Sink { error: Some(reason), .. }) => {
                return Err(failed(reason).hint("delivery is retried automatically; check: smartnode sink list"));
            }
            _ if Instant::now() > deadline => {
                return Err(CliError::new(
                    Exit::Timeout,
                    format!("timed out delivering the test message to sink {name}"),
                ));
            }
            _ => sleep(POLL_INTERVAL).await,
        }
    }
    session.report_done(&format!("test message delivered to sink {name}"))
}

/// Completes the flags with the settings of the existing sink, if there is one.
async fn build_request(session: &mut Session, args: CreateSinkArgs) -> Result<PutSink> {
    let CreateSinkArgs { name, address, format, topics, kinds, commands, replace } = args;
    let address = if address == "-" { read_url()? } else { address };
    let mut request = PutSink { address, format, topics, kinds, commands: commands.unwrap_or_default() };
    let mut sinks =
        if replace { vec![] } else { list_all(session, scoped(session, ops::ListSinks::at())).await?.items };
    sinks.retain(|sink| sink.name == name);
    if !sinks.is_empty() {
        // A dry run shows the sink's tenant, and the format that its address implies.
        let probe = ops::PutSink::at(&name).partial_body(&json!({ "address": request.address }));
        let new = session.client.duplicate().call(scoped(session, probe).dry_run(true)).await?;
        if let Some(current) = sinks.into_iter().find(|sink| sink.tenant == new.tenant) {
            let keeps_format =
                current.target.starts_with("http") && (new.format == "cloudevents" || new.target == current.target);
            request.format = request.format.or(keeps_format.then_some(current.format));
            request.commands = commands.unwrap_or(current.commands);
            if request.topics.is_empty() {
                request.topics = current.topics;
            }
            if request.kinds.is_empty() {
                request.kinds = current.kinds;
            }
        }
    }
    if request.kinds.iter().any(|kind| kind == "all") {
        request.kinds.clear();
    }
    Ok(request)
}

pub(crate) async fn run(session: &mut Session, command: SinkCommand) -> Result<()> {
    let output = session.global.output;
    match command {
        SinkCommand::Create(args) => {
            let name = args.name.clone();
            let call = ops::PutSink::at(&name);
            let body = build_request(session, args).await?;
            let sink: Sink = session.write(scoped(session, call.body(&body))).await?;
            if !session.global.dry_run {
                let secret = if sink.secret.is_some() {
                    "save this request signing secret, which is shown only once; "
                } else {
                    ""
                };
                session.info(&format!("{secret}test the sink with: smartnode sink test {name}"));
            }
            output::print_object(output, &sink, &sink.name, || {
                format!("{}\n", sink.secret.as_ref().unwrap_or(&sink.name))
            })
        }
        SinkCommand::List => print_all(session, scoped(session, ops::ListSinks::at())).await,
        SinkCommand::Test { name } => send_test(session, &name).await,
        SinkCommand::Delete { name } => {
            session.confirm(&format!("Delete sink {name}"))?;
            session.write_no_response(scoped(session, ops::DeleteSink::at(&name))).await?;
            session.report_done(&format!("sink {name} deleted"))
        }
    }
}

pub(crate) fn alerts_table(Alarms { items, count, mutes, resolving }: &Alarms) -> String {
    let now_ms = output::now_ms();
    let time_left =
        |until_ms: u64| human::duration(Duration::from_secs(until_ms.saturating_sub(now_ms).div_ceil(60_000) * 60));
    let rows = items.iter().map(|alarm| {
        let (it, or_none) = (&alarm.alert, |text: Option<String>| text.unwrap_or_else(|| "-".to_owned()));
        let (since, muted) =
            (or_none(it.since_ms.map(|since| human::age(now_ms, since))), or_none(alarm.muted_until_ms.map(time_left)));
        vec![
            it.severity.map_or("-", |severity| severity.as_str()).to_owned(),
            it.key.clone(),
            since,
            muted,
            it.reason.clone(),
        ]
    });
    let mut text = match count {
        0 => "no active alerts\n".to_owned(),
        _ => output::format_table(&["severity", "key", "since", "muted for", "problem"], &rows.collect::<Vec<_>>()),
    };
    if *count as usize > items.len() {
        text += &format!("and {} more\n", *count as usize - items.len());
    }
    if !resolving.is_empty() {
        let rows: Vec<_> = resolving.iter().map(|it| vec![it.key.clone(), it.reason.clone()]).collect();
        text = text + "\n" + &output::format_table(&["waiting to resolve", "reported problem"], &rows);
    }
    let rows = mutes.iter().map(|it| {
        vec![it.what.clone(), it.tenant.clone().unwrap_or_else(|| "-".into()), time_left(it.until_ms), it.why.clone()]
    });
    if !mutes.is_empty() {
        text = text
            + "\n"
            + &output::format_table(&["muted", "tenant", "expires in", "reason"], &rows.collect::<Vec<_>>());
    }
    text
}

pub(crate) async fn run_alert(session: &mut Session, command: AlertCommand) -> Result<()> {
    let (what, length, why) = match command {
        AlertCommand::List => {
            let alarms: Alarms = session.client.call(scoped(session, ops::ListAlerts::at())).await?;
            let names: Vec<String> =
                alarms.items.iter().map(|it| format!("{}/{}", it.alert.kind.as_str(), it.alert.name)).collect();
            output::record_list(names.is_empty());
            return output::print_object(session.global.output, &alarms, &names.join("\n"), || alerts_table(&alarms));
        }
        AlertCommand::Ack { key } => {
            let call = ops::AcknowledgeAlert::at().partial_body(&json!({ "key": key }));
            session.write_no_response(scoped(session, call)).await?;
            return session.report_done(&format!("alert {key} acknowledged"));
        }
        AlertCommand::Mute { what, length, why: Some(why) } => (what, length, why),
        AlertCommand::Mute { what, length, why: None } => {
            let alarms: Alarms = session.client.call(scoped(session, ops::ListAlerts::at())).await?;
            let current =
                alarms.mutes.into_iter().find(|mute| mute.what == what && mute.tenant == session.global.tenant);
            (what, length, current.map(|mute| mute.why).unwrap_or_default())
        }
        AlertCommand::Unmute { what } => (what, Duration::ZERO, String::new()),
    };
    let message = if length.is_zero() {
        format!("{what} unmuted")
    } else {
        format!("{what} muted for {}", human::duration(length))
    };
    let body = MuteAlarms { what, for_ms: length.as_millis() as u64, why };
    session.write_no_response(scoped(session, ops::MuteAlerts::at().body(&body))).await?;
    session.report_done(&message)
}
