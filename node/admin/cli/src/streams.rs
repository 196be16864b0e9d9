//! `events`, `machine logs` and `machine forward`.

use std::time::Duration;

use clap::Args;
use fabric::NodeId;
use serde_json::json;
use smartnode_api_types::client::Client;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops::{self, Call};
use smartnode_api_types::types::{Event, LogLine, Problem, TimeArg};
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_settings::limits::FORWARDS_MAX;
use smartnode_tcp_proxy::{self as proxy, ProxyTimeouts};
use tokio::net::TcpListener;

use super::flags::{Output, Tail, parse_tail};
use super::output;
use super::session::Session;
use super::terminal::check_token;
use crate::arg_error::ArgError;

#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Stream new events
    #[arg(short, long)]
    pub follow: bool,
    /// Show events after this age (10m), time (2026-01-31T12:00:00Z) or cursor; -o name prints cursors, which are valid
    /// on every node
    #[arg(long, value_name = "TIME|CURSOR")]
    pub since: Option<String>,
}

#[derive(Debug, Clone, Args)]
pub struct LogsArgs {
    /// Name of the machine.
    pub name: String,
    /// Stream new lines, across restarts and moves
    #[arg(short, long)]
    pub follow: bool,
    /// Number of lines to show from the end of the log
    #[arg(short = 'n', long, value_name = "LINES", default_value = "all", value_parser = parse_tail)]
    pub tail: Tail,
    /// Show lines newer than this age (10m) or time (2026-01-31T12:00:00Z)
    #[arg(long, value_name = "TIME", value_parser = validate_time)]
    pub since: Option<String>,
    /// Show lines older than this age or time
    #[arg(long, value_name = "TIME", value_parser = validate_time)]
    pub until: Option<String>,
    /// Show timestamps
    #[arg(short, long)]
    pub timestamps: bool,
}

/// Validates a time but keeps it as text, since the node interprets it with its own clock.
pub(crate) fn validate_time(text: &str) -> Result<String, ArgError> {
    let invalid = |()| ArgError::Expected("a duration such as 10m, or a time such as 2026-01-31T12:00:00Z");
    text.parse::<TimeArg>().map(|_| text.to_owned()).map_err(invalid)
}

/// Formats a timestamp in UTC.
pub(crate) fn format_timestamp(at_ms: u64) -> String {
    let time = jiff::Timestamp::from_millisecond(i64::try_from(at_ms).unwrap_or(0)).unwrap_or_default();
    format!("{time:.3}")
}

/// Prints an event. Returns false when the reader has closed the pipe.
fn print_event(output: Output, event: &Event) -> Result<bool> {
    output::try_print(&match output {
        Output::Table => {
            let tenant = event.tenant.as_deref().map(|tenant| format!("{tenant}/")).unwrap_or_default();
            // A removed node has no name, so fall back to its short ID.
            let id = || event.subject.parse::<NodeId>().map_or_else(|_| event.subject.clone(), |id| id.short());
            let subject = event.node.clone().unwrap_or_else(id);
            let name = smartnode_api_types::event_names::standard_name(&event.kind);
            format!("{}  {name:<18}  {tenant}{subject}  {}\n", format_timestamp(event.at_ms), event.message)
        }
        Output::Name => format!("{}\n", event.cursor),
        // One JSON document per line, so that consumers can process events as they arrive.
        Output::Json | Output::Csv | Output::Focus => serde_json::to_string(event).unwrap_or_default() + "\n",
        Output::Yaml => output::yaml_document(event),
    })
}

enum StreamEnd {
    /// All events were sent.
    Complete,
    /// The reader of the output has closed the pipe.
    PipeClosed,
    /// The connection failed.
    Broken(Failure),
}

/// The time in `events --since`, or `None` for a cursor. A bare date has the form of a cursor, so it counts as one.
fn start_time_ms(since: &str, now_ms: u64) -> Option<u64> {
    let time = since.parse::<TimeArg>().ok()?;
    (matches!(time, TimeArg::Ago(_)) || since.contains(':')).then(|| time.to_unix_ms(now_ms))
}

/// `events`. With `--follow` it reconnects after a lost connection, and continues after the last event.
pub(crate) async fn run_events(session: &mut Session, args: EventsArgs) -> Result<()> {
    let start_ms = args.since.as_deref().and_then(|since| start_time_ms(since, output::now_ms()));
    let mut cursor = args.since.filter(|_| start_ms.is_none());
    let call = ops::StreamEvents::at()
        .with(ops::StreamEventsQuery::FOLLOW, args.follow)
        .with_each(ops::StreamEventsQuery::TENANT, session.global.tenant.as_deref());
    let mut lost_since: Option<tokio::time::Instant> = None;
    loop {
        let failure = match read_events(session, call.clone(), start_ms, &mut cursor, &mut lost_since).await? {
            StreamEnd::PipeClosed => return Ok(()),
            // Revoking the token also ends the stream without an error, so check that the token is still valid.
            StreamEnd::Complete if !args.follow => {
                output::record_list(cursor.is_none());
                return check_token(session).await;
            }
            StreamEnd::Complete => Failure::unreachable("the node closed the stream"),
            StreamEnd::Broken(failure) => failure,
        };
        check_token(session).await?;
        let is_first_failure = lost_since.is_none();
        let since = *lost_since.get_or_insert_with(tokio::time::Instant::now);
        if !args.follow || failure.class != Class::Unreachable || since.elapsed() > session.global.timeout {
            let error = CliError::from(failure);
            let cursor = cursor.filter(|_| args.follow && lost_since.is_some());
            let Some(cursor) = cursor else { return Err(error) };
            return Err(error.hint(format!("continue on any other node: smartnode events --follow --since {cursor}")));
        }
        if is_first_failure {
            session.info("connection lost; reconnecting");
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Prints the events from one connection until it closes, and advances `cursor`.
async fn read_events(
    session: &mut Session,
    call: Call<ops::StreamEvents>,
    start_ms: Option<u64>,
    cursor: &mut Option<String>,
    lost_since: &mut Option<tokio::time::Instant>,
) -> Result<StreamEnd> {
    let mut lines = match session.client.call_events(call, cursor.as_deref()).await {
        Ok(lines) => lines,
        Err(failure) => return Ok(StreamEnd::Broken(failure)),
    };
    loop {
        match lines.next_event::<Event>().await {
            Ok(Some(event)) if event.kind == smartnode_api_types::event_names::INCOMPLETE => {
                *lost_since = None;
                output::print_diagnostic(&format!("warning: {}", event.message));
            }
            Ok(Some(event)) => {
                *lost_since = None;
                if start_ms.is_none_or(|start_ms| event.at_ms >= start_ms)
                    && !print_event(session.global.output, &event)?
                {
                    return Ok(StreamEnd::PipeClosed);
                }
                *cursor = Some(event.cursor);
            }
            Ok(None) => return Ok(StreamEnd::Complete),
            Err(failure) => return Ok(StreamEnd::Broken(failure)),
        }
    }
}

pub(crate) async fn run_logs(session: &mut Session, args: LogsArgs) -> Result<()> {
    let call = ops::GetMachineLogs::at(session.tenant(), &args.name)
        .with(ops::LogsQuery::FOLLOW, args.follow)
        .with_each(ops::LogsQuery::SINCE, args.since.as_deref())
        .with_each(ops::LogsQuery::UNTIL, args.until.as_deref())
        .with_each(ops::LogsQuery::TAIL, args.tail.0);
    match print_log(&mut session.client, call, session.global.output, args.timestamps).await {
        Err(error) if session.is_reachable().await => Err(suggest_stored_log(error, &args.name)),
        result => result,
    }
}

/// If the log is unavailable because the machine's node is not responding, adds a hint for reading the retained log
/// from other nodes.
pub(crate) fn suggest_stored_log(error: CliError, machine: &str) -> CliError {
    if !matches!(error.exit, Exit::Unreachable | Exit::Timeout) {
        return error;
    }
    CliError::new(error.exit, format!("failed to read the log of {machine}: {}", error.cause))
        .hint(format!("show the stored lines: smartnode logs {machine} --search ''"))
}

/// Prints a log until it ends. The machine's stderr goes to this process's stderr.
pub(crate) async fn print_log(
    client: &mut Client,
    call: Call<ops::GetMachineLogs>,
    output: Output,
    timestamps: bool,
) -> Result<()> {
    let mut lines = client.call_stream(call).await?;
    // For stdout and stderr, whether the last chunk ended in the middle of a line. Very long lines arrive in several
    // chunks.
    let mut mid_line = [false; 2];
    while let Some(line) = lines.next().await? {
        let Ok(parsed) = serde_json::from_slice::<LogLine>(&line) else {
            let problem = serde_json::from_slice::<Problem>(&line);
            let unreadable =
                |error: serde_json::Error| Failure::internal(format!("failed to parse a log line: {error}"));
            return Err(problem.map_or_else(unreadable, Failure::from).into());
        };
        let is_stderr = parsed.stream == "stderr";
        let is_continuation = std::mem::replace(&mut mid_line[usize::from(is_stderr)], parsed.continues);
        let stamp =
            if timestamps && !is_continuation { format!("{} ", format_timestamp(parsed.at_ms)) } else { String::new() };
        let end = if parsed.continues { "" } else { "\n" };
        let text = format!("{stamp}{}{end}", parsed.text);
        let is_open = match output {
            Output::Json => output::try_print(&(String::from_utf8_lossy(&line).into_owned() + "\n"))?,
            Output::Yaml => output::try_print(&output::yaml_document(&parsed))?,
            _ if is_stderr => output::write_log(std::io::stderr(), &text)?,
            // Use `write_log` so that files and pipes get the log unchanged. `try_print` would alter colours and
            // control characters.
            _ => output::write_log(std::io::stdout(), &text)?,
        };
        if !is_open {
            return Ok(());
        }
    }
    Ok(())
}

/// `machine forward`. Runs until it is interrupted or the caller loses access.
pub(crate) async fn run_forward(session: &mut Session, name: &str, (local, port): (u16, u16)) -> Result<()> {
    let listener = TcpListener::bind((std::net::Ipv4Addr::LOCALHOST, local)).await.map_err(|error| {
        CliError::new(Exit::Conflict, format!("failed to listen on 127.0.0.1:{local}: {error}"))
            .hint(format!("use any free port: smartnode machine forward {name} 0:{port}"))
    })?;
    let address = listener.local_addr()?;
    let info = json!({ "local": address.to_string(), "machine": name, "port": port });
    output::print_object(session.global.output, &info, &address.to_string(), || {
        format!("forwarding {address} to port {port} of {name}; press Ctrl-C to stop\n")
    })?;
    let permits = std::sync::Arc::new(tokio::sync::Semaphore::new(FORWARDS_MAX));
    let (fatal_sender, mut fatal) = tokio::sync::mpsc::channel::<CliError>(1);
    loop {
        let (stream, _) = tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => return Ok(()),
            Some(error) = fatal.recv() => return Err(error),
            accepted = listener.accept() => accepted?,
        };
        let _ = stream.set_nodelay(true);
        let Ok(permit) = permits.clone().try_acquire_owned() else { continue };
        let mut client = session.client.duplicate();
        let call = ops::ForwardPort::at(session.tenant(), name).with(ops::ForwardPortQuery::PORT, port);
        let (quiet, fatal_sender) = (session.global.quiet, fatal_sender.clone());
        tokio::spawn(async move {
            let _permit = permit;
            match client.call_upgrade(call).await {
                // Either side may close the connection at any time, so errors are ignored.
                Ok(tunnel) => drop(proxy::copy_bidirectional(stream, tunnel, ProxyTimeouts::DEFAULT).await),
                Err(failure) if matches!(failure.class, Class::Unauthenticated | Class::Denied) => {
                    let _ = fatal_sender.try_send(failure.into());
                }
                Err(failure) => output::print_error(&failure.into(), quiet),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_since_distinguishes_times_from_cursors() {
        assert_eq!(start_time_ms("10m", 700_000), Some(100_000));
        assert_eq!(start_time_ms("2026-01-01T00:00:00Z", 0), Some(1_767_225_600_000));
        for cursor in ["1", "1d-5", "2026-10-11", "0-7-2.1d-3"] {
            assert_eq!(start_time_ms(cursor, 0), None, "{cursor}");
        }
    }
}
