//! `logs`: the output of one machine, or the merged output of a project's machines.

use clap::{ArgGroup, Args};
use serde_json::Value;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops::{self, Accepts, Call, SearchLogsQuery};
use smartnode_api_types::types::{LogMatches, Machine, TimeArg};
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::time::Instant;

use super::project::{ProjectArgs, belongs_to, project_label};
use super::service_names::{check_names, check_project, exists, find_service};
use crate::access_follow::{self, Backlog};
use crate::flags::{Tail, parse_tail};
use crate::lists::list_all;
use crate::log_search::print_matches;
use crate::merged_logs::{LogSelection, print_logs};
use crate::output;
use crate::session::Session;
use crate::streams::{self, LogsArgs as OfMachine, validate_time};

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("stored").args(["search", "access"]).multiple(true)))]
pub struct LogsArgs {
    /// Machine or service names [default: all services of the current project]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Stream new lines, across restarts and moves
    #[arg(short, long)]
    follow: bool,
    /// Search the tenant's retained logs, including those of deleted machines; '' matches every line
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["files", "project_name"])]
    search: Option<String>,
    /// Show the ingress access log; NAME can also be a domain or a route
    #[arg(long, conflicts_with_all = ["files", "project_name"])]
    access: bool,
    /// Continue a search with older lines, from the cursor that it printed
    #[arg(long, value_name = "CURSOR", requires = "stored", conflicts_with = "follow")]
    before: Option<String>,
    /// Number of lines to show from the end of each machine's log
    #[arg(short = 'n', long, value_name = "LINES", default_value = "all", value_parser = parse_tail)]
    tail: Tail,
    /// Show lines newer than this age (10m) or time (2026-01-31T12:00:00Z)
    #[arg(long, value_name = "TIME", value_parser = validate_time)]
    since: Option<String>,
    /// Show lines older than this age or time
    #[arg(long, value_name = "TIME", value_parser = validate_time)]
    until: Option<String>,
    /// Show timestamps
    #[arg(short, long)]
    timestamps: bool,
    /// Print machine names without colors
    #[arg(long)]
    no_color: bool,
    /// Compose file (repeatable)
    #[arg(long = "file", value_name = "FILE")]
    files: Vec<String>,
    /// Name of the project
    #[arg(short, long, value_name = "NAME")]
    project_name: Option<String>,
}

/// Runs `logs`. A single name is first tried as a machine. Otherwise the names select services.
pub(crate) async fn logs(session: &mut Session, args: LogsArgs) -> Result<()> {
    if args.no_color {
        anstream::ColorChoice::Never.write_global();
    }
    if args.access || args.search.is_some() {
        check_search_scope(session, &args.names, if args.access { "--access" } else { "--search" })?;
        if args.access {
            return access_log(session, args).await;
        }
        if args.follow {
            return Err(CliError::new(Exit::Usage, "--search cannot be used with --follow, except with --access"));
        }
        let found = search(session, &args).await?;
        return print_matches(session, found);
    }
    let mut project = ProjectArgs::current(&session.global);
    project.files.extend_from_slice(&args.files);
    project.project_name = args.project_name.clone().or(project.project_name);
    let mut not_found = None;
    if let [name] = &args.names[..] {
        match session.client.call_as::<Value>(ops::GetMachine::at(session.tenant(), name)).await {
            Err(failure) if matches!(failure.class, Class::NotFound | Class::Invalid) => {
                not_found = Some(CliError::from(failure))
            }
            found => {
                found?;
                let LogsArgs { follow, tail, since, until, timestamps, .. } = args;
                let of_machine = OfMachine { name: name.clone(), follow, tail, since, until, timestamps };
                return streams::run_logs(session, of_machine).await;
            }
        }
    }
    if !args.names.is_empty() && args.files.is_empty() && args.project_name.is_none() {
        match find_sources(session, &args.names).await {
            Ok(Some(sources)) => return merged_logs(session, sources, args).await,
            // Within a project, an alias that several services share selects all of them.
            Err(error) if error.exit != Exit::Conflict || project.resolve().is_err() => return Err(error),
            _ => {}
        }
    }
    // Without a project the name can only be a machine, so report that the machine was not found.
    let (name, file) = project.resolve().map_err(|error| not_found.take().unwrap_or(error))?;
    if not_found.is_none() {
        let list = ops::ListMachines::at(session.tenant()).full_page().labels(&[project_label(&name)]);
        let machines = list_all(session, list).await?.items;
        // `--follow` may be waiting for the project's first deployment.
        let is_waiting = args.follow && machines.is_empty();
        if !is_waiting {
            if machines.is_empty() {
                check_project(session, &project).await?;
            }
            check_names(session, &name, file.as_ref(), &machines, &args.names).await?;
        }
    }
    service_logs(session, &name, args, not_found).await
}

fn with_filters<O: Accepts<SearchLogsQuery>>(call: Call<O>, args: &LogsArgs) -> Call<O> {
    call.with_each(SearchLogsQuery::SEARCH, args.search.as_deref())
        .with_each(SearchLogsQuery::SINCE, args.since.as_deref())
        .with_each(SearchLogsQuery::UNTIL, args.until.as_deref())
        .with_each(SearchLogsQuery::LINES, args.tail.0.map(|lines| u32::try_from(lines).unwrap_or(u32::MAX)))
        .with_each(SearchLogsQuery::BEFORE, args.before.as_deref())
}

async fn search(session: &mut Session, args: &LogsArgs) -> Result<LogMatches> {
    let name = match args.names.first() {
        Some(name) => Some(search_name(session, name).await?),
        None => None,
    };
    let call = ops::SearchLogs::at(session.tenant()).with_each(SearchLogsQuery::NAME, name.as_deref());
    Ok(session.client.call(with_filters(call, args)).await?)
}

async fn access_log(session: &mut Session, mut args: LogsArgs) -> Result<()> {
    if args.follow && args.until.is_some() {
        return Err(CliError::new(Exit::Usage, "--until cannot be used with --access --follow"));
    }
    let call = ops::SearchAccessLog::at(session.tenant());
    let call = match args.names.first().map(String::as_str) {
        Some(route) if route.contains(['.', '/']) => call.with(ops::AccessLogQuery::ROUTE, route),
        Some(name) => {
            let service = find_service(session, name).await?;
            call.with(SearchLogsQuery::NAME, service.as_deref().unwrap_or(name))
        }
        None => call,
    };
    let is_shown = !args.follow || args.tail.0 != Some(0);
    if !is_shown {
        // The newest line marks where the new ones start.
        args.tail.0 = Some(1);
    }
    let since = args.since.as_deref().and_then(|text| text.parse::<TimeArg>().ok());
    let (searched_at, since_ms) = (Instant::now(), since.map_or(0, |time| time.to_unix_ms(output::now_ms())));
    let page = session.client.call(with_filters(call.clone(), &args)).await?;
    if !args.follow {
        return print_matches(session, page);
    }
    let call = call.with_each(SearchLogsQuery::SEARCH, args.search.as_deref());
    access_follow::follow(session, call, Backlog { page, searched_at, since_ms, is_shown }).await
}

fn check_search_scope(session: &Session, names: &[String], flag: &str) -> Result<()> {
    if names.len() > 1 {
        return Err(CliError::new(
            Exit::Usage,
            format!("{flag} accepts at most one name; omit it to search all machines"),
        ));
    }
    if names.is_empty() && session.global.project.is_set() {
        return Err(CliError::new(
            Exit::Usage,
            format!("{flag} cannot be limited to a project; name one of its services"),
        ));
    }
    Ok(())
}

/// The name to search for. A deleted machine or service keeps its name for as long as it has retained lines.
async fn search_name(session: &mut Session, name: &str) -> Result<String> {
    // The search itself reports a denial or an unreachable node.
    if exists(session, ops::GetService::at(session.tenant(), name)).await.unwrap_or(true)
        || exists(session, ops::GetMachine::at(session.tenant(), name)).await.unwrap_or(true)
    {
        return Ok(name.to_owned());
    }
    let any_line =
        ops::SearchLogs::at(session.tenant()).with(SearchLogsQuery::NAME, name).with(SearchLogsQuery::LINES, 1);
    let may_have_lines = match session.client.call(any_line).await {
        Ok(found) if !found.lines.is_empty() => return Ok(name.to_owned()),
        Ok(found) => found.partial || found.more_before_ms.is_some(),
        Err(failure) if failure.class == Class::Invalid => false,
        Err(failure) => return Err(failure.into()),
    };
    match find_service(session, name).await? {
        Some(service) => Ok(service),
        None if may_have_lines => Ok(name.to_owned()),
        None => Err(Failure::not_found("machine", name).into()),
    }
}

#[derive(Default)]
struct LogSources {
    services: Vec<String>,
    machines: Vec<String>,
}

/// `None` if a name matches nothing.
async fn find_sources(session: &mut Session, names: &[String]) -> Result<Option<LogSources>> {
    let mut sources = LogSources::default();
    for name in names {
        match find_service(session, name).await? {
            Some(service) => sources.services.push(service),
            None if exists(session, ops::GetMachine::at(session.tenant(), name)).await? => {
                sources.machines.push(name.clone())
            }
            None => return Ok(None),
        }
    }
    Ok(Some(sources))
}

async fn merged_logs(session: &mut Session, sources: LogSources, args: LogsArgs) -> Result<()> {
    let LogsArgs { follow, tail, since, until, timestamps, .. } = args;
    let machines = async |session: &mut Session| -> Result<Vec<String>> {
        let mut machines = sources.machines.clone();
        for name in &sources.services {
            match session.client.call(ops::GetService::at(session.tenant(), name)).await {
                // `--follow` continues across `down` and `up`.
                Err(failure) if failure.class == Class::NotFound => {}
                service => machines.extend(service?.item.machines.into_iter().map(|machine| machine.name)),
            }
        }
        Ok(machines)
    };
    let selection = LogSelection { follow, timestamps, tail: tail.0, since, until, is_progress: false };
    print_logs(session, &selection, machines).await
}

async fn service_logs(
    session: &mut Session,
    project: &str,
    args: LogsArgs,
    mut not_found: Option<CliError>,
) -> Result<()> {
    let LogsArgs { names, follow, tail, since, until, timestamps, .. } = args;
    let machines = async |session: &mut Session| -> Result<Vec<String>> {
        let machines =
            list_all(session, ops::ListMachines::at(session.tenant()).full_page().labels(&[project_label(project)]))
                .await?
                .items;
        let is_selected = |machine: &Machine| names.is_empty() || names.iter().any(|name| belongs_to(machine, name));
        let selected: Vec<String> = machines.into_iter().filter(is_selected).map(|machine| machine.name).collect();
        // If the name matches no service either, report the earlier "machine not found" error.
        match not_found.take().filter(|_| selected.is_empty()) {
            Some(not_found) => Err(not_found),
            None => Ok(selected),
        }
    };
    let selection = LogSelection { follow, timestamps, tail: tail.0, since, until, is_progress: false };
    print_logs(session, &selection, machines).await
}
