//! Makes suggested commands ready to paste: adds this invocation's global options, and removes commands that the user
//! is not permitted to run.

use std::sync::OnceLock;
use std::time::Duration;

use clap::ArgMatches;
use clap::parser::ValueSource;
use smartnode_api_types::client::Client;
use smartnode_api_types::hints::{self, Options};
use smartnode_api_types::ops;
use smartnode_settings::error::{CliError, Exit};
use smartnode_text::shell_quote;

const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
const PERMISSION_CHECKS_MAX: usize = 4;

static OPTIONS: OnceLock<Options> = OnceLock::new();
static BOUND_CONTEXT: OnceLock<Options> = OnceLock::new();

/// Saves a context that another directory's binding selected, since a suggested command would not inherit it.
pub(crate) fn set_context(name: &str) {
    BOUND_CONTEXT.get_or_init(|| Options { connection: vec![format!("--context {name}")], ..Options::default() });
}

/// Saves the global options given on the command line. Options from the environment or a context are skipped, since a
/// suggested command inherits them.
pub(crate) fn init(matches: &ArgMatches) {
    let option = |id: &str| {
        let value = matches.get_raw(id)?.next()?.to_str()?;
        let is_typed = matches.value_source(id) == Some(ValueSource::CommandLine);
        (is_typed && !fabric::contains_token(value))
            .then(|| format!("--{} {}", id.replace('_', "-"), shell_quote(value)))
    };
    let options = |ids: &[&str]| -> Vec<String> { ids.iter().copied().filter_map(option).collect() };
    // In these commands `--site` names a destination, and not where the command runs.
    let verb = matches.subcommand().and_then(|(noun, rest)| Some((noun, rest.subcommand_name()?)));
    let is_destination = matches!(verb, Some(("machine", "move") | ("standby", "create" | "promote")));
    let site = option("site").filter(|_| !is_destination);
    OPTIONS.get_or_init(|| Options {
        tenant: option("tenant"),
        connection: [options(&["context", "admin", "ca", "token_file"]), Vec::from_iter(site)].concat(),
        paths: options(&["data_dir", "config"]),
    });
}

/// Adds this invocation's options to the commands in `text`.
pub(crate) fn with_global_options(text: &str) -> String {
    OPTIONS.get().into_iter().chain(BOUND_CONTEXT.get()).fold(text.to_owned(), |text, options| options.apply(&text))
}

/// Adds `--tenant` to the commands in an error's hint. Used when the user named the tenant as a positional argument.
pub(crate) fn for_tenant(error: CliError, tenant: &str) -> CliError {
    let options = Options { tenant: Some(format!("--tenant {}", shell_quote(tenant))), ..Options::default() };
    CliError { hint: error.hint.map(|hint| options.apply(&hint)), ..error }
}

/// Removes commands that the user is not permitted to run from an error's hint. Nodes filter the hints that they send,
/// but hints created by the CLI must be filtered here. A command is kept if the permission query fails.
pub(crate) async fn restrict(client: &Client, error: CliError) -> CliError {
    let Some(hint) = error.hint.as_deref().filter(|_| error.exit != Exit::Interrupted) else { return error };
    let hint = restrict_text(client, hint).await;
    error.hint(hint)
}

/// Like [`restrict`], for an informational message.
pub(crate) async fn restrict_text(client: &Client, hint: &str) -> String {
    let (mut client, mut denied) = (client.duplicate(), Vec::new());
    client.timeout = CHECK_TIMEOUT;
    for (verb, kind) in hints::permissions(hint).into_iter().take(PERMISSION_CHECKS_MAX) {
        let call = ops::CanI::at().with(ops::CanIQuery::VERB, verb).with(ops::CanIQuery::RESOURCE, kind);
        if client.call(call).await.is_ok_and(|decision| !decision.allowed) {
            denied.push((verb, kind));
        }
    }
    hints::restrict(hint, &|permission| denied.as_slice().contains(&permission))
}

/// If a volume was not found but a machine has that name, adds a hint that lists the machine's volumes.
pub(crate) async fn suggest_volumes(client: &Client, tenant: &str, name: &str, error: CliError) -> CliError {
    if error.exit != Exit::NotFound {
        return error;
    }
    let Ok(machine) = client.duplicate().call(ops::GetMachine::at(tenant, name)).await else { return error };
    let volumes: Vec<&str> = machine.item.spec.volumes.iter().filter_map(|it| it.split([':', '/']).next()).collect();
    error.hint(match volumes.is_empty() {
        true => format!("{name} is a machine and has no volumes"),
        false => format!("{name} is a machine, not a volume; use one of its volumes: {}", volumes.join(", ")),
    })
}
