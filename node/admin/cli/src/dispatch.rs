//! Runs each command, and refuses `--dry-run` and `--idempotency-key` for commands that do not support them.

use clap::CommandFactory;
use smartnode_api_types::ops;
use smartnode_api_types::types;
use smartnode_settings::error::{CliError, Exit};

use super::commands::{Cli, Command};
use super::flags::Output;
use super::machine::MachineCommand;
use super::member::MemberCommand;
use super::network::NetworkCommand;
use super::node::{BalanceArgs, NodeCommand};
use super::session::Session;
use super::site;
use super::tenant::TenantCommand;
use super::token::TokenCommand;
use super::{
    app, backup, cluster, compose, disk, edition, image, ingress, login, member, node, output, recover, run, secret,
    service, streams, tenant, token, volume,
};

/// Runs a command that needs a node on this host. In the client, it returns an error.
pub(crate) type NodeCommandRunner<'a> = &'a dyn Fn(Cli) -> Result<u8, CliError>;

/// Runs a command and returns the exit code. For `exec`, this is the exit code of the remote process.
pub(crate) fn dispatch(cli: Cli, run_node_command: NodeCommandRunner<'_>) -> Result<u8, CliError> {
    if cli.global.dry_run {
        check_dry_run(&cli.command)?;
    }
    if cli.global.idempotency_key.is_some() && !supports_idempotency_key(&cli.command) {
        return Err(CliError::new(Exit::Usage, "this command does not accept --idempotency-key; nothing was done")
            .hint("omit the flag; it applies only to commands that change the cluster"));
    }
    if matches!(cli.global.output, Output::Csv | Output::Focus) && !matches!(cli.command, Command::Usage(_)) {
        return Err(CliError::new(Exit::Usage, "only `smartnode usage` supports -o csv and -o focus")
            .hint("use -o table, json, yaml or name"));
    }
    if cli.global.tenant_is_typed && matches!(&cli.command, Command::Token(token) if token.creates_join_token()) {
        let message = "join tokens add hosts to the cluster and cannot be limited to a tenant; no token was created";
        return Err(CliError::new(Exit::Usage, message)
            .hint("omit --tenant for a join token, or add --api --role ROLE for a tenant's API token"));
    }
    if cli.global.site.is_some() && is_host_command(&cli.command) {
        return Err(CliError::new(Exit::Usage, "this command does not accept --site; nothing was done")
            .hint("run it on a host of that site"));
    }
    if cli.global.project.is_set() && !uses_project_flags(&cli.command) {
        return Err(CliError::new(Exit::Usage, "this command does not accept compose project flags; nothing was done")
            .hint(
                "omit -f, -p and similar flags before the command; to stop a project, run `smartnode projects stop`",
            ));
    }
    let (output, is_done, is_stream) = (cli.global.output, !cli.global.dry_run, is_stream(&cli.command));
    let code = run_command(cli, run_node_command)?;
    if code == 0 && !is_stream {
        output::ensure_document(output, is_done)?;
    }
    Ok(code)
}

/// Whether the command acts on a project or resolves service names. Others would silently ignore the selected project.
fn uses_project_flags(command: &Command) -> bool {
    use Command::*;
    use service::ServiceCommand;
    match command {
        Machine(MachineCommand::Top(args)) | Top(args) => !args.names.is_empty(),
        Machine(command) => !matches!(command, MachineCommand::Create(_) | MachineCommand::List(_)),
        Service(command) => !matches!(command, ServiceCommand::Create(_) | ServiceCommand::List(_)),
        Standby(command) => !matches!(command, site::standbys::StandbyCommand::List),
        Network(command) => matches!(command, NetworkCommand::Trace(_)),
        Projects(args) => !args.is_list(),
        Up(_) | Down(_) | Ps(_) | Logs(_) | Config(_) | Export(_) | Run(_) => true,
        _ => false,
    }
}

/// Whether the command acts on this host or cluster without going through a link.
fn is_host_command(command: &Command) -> bool {
    use Command::*;
    matches!(command, Init(_) | Join(_) | Start(_) | Stop(_) | Leave(_) | Recover(_) | Backup(_) | Restore(_))
        || matches!(command, Unit(_) | Context(_) | Audit(_) | Doctor(_) | Debug(_) | Ui(_) | Demo { .. })
}

/// Whether stdout carries a process's output or a sequence of records, either of which may be empty.
fn is_stream(command: &Command) -> bool {
    matches!(
        command,
        Command::Events(_)
            | Command::Logs(_)
            | Command::Git(super::git::GitCommand::Logs { .. })
            | Command::App(app::AppCommand::Dev(_) | app::AppCommand::Logs(_))
            | Command::Machine(MachineCommand::Console(_) | MachineCommand::Exec(_) | MachineCommand::Logs(_))
            | Command::Service(service::ServiceCommand::Logs { .. })
    )
}

fn run_command(cli: Cli, run_node_command: NodeCommandRunner<'_>) -> Result<u8, CliError> {
    match cli.command {
        Command::Init(_)
        | Command::Join(_)
        | Command::Start(_)
        | Command::Unit(_)
        | Command::Restore(_)
        | Command::Doctor(_)
        | Command::Debug(_)
        | Command::Demo { .. }
        | Command::GitFollower
        | Command::CounterServer { .. } => run_node_command(cli),
        Command::Version => cluster::version(cli.global.output).map(|()| 0),
        Command::Completion { shell } => {
            // The script is generated in memory, since the generator panics when its output is closed.
            let mut script = vec![];
            clap_complete::generate(shell, &mut Cli::command(), "smartnode", &mut script);
            output::print_text(cli.global.output, "script", &String::from_utf8_lossy(&script)).map(|()| 0)
        }
        Command::Manual { directory } => Ok(clap_mangen::generate_to(super::help::manual(), directory).map(|()| 0)?),
        Command::Context(command) => block_on(login::run(&cli.global, command)).map(|()| 0),
        Command::Config(config) => compose::config(&cli.global, &config).map(|()| 0),
        Command::Catalog(command) => block_on(super::catalog::run(cli.global, command)).map(|()| 0),
        Command::Audit(command) => block_on(super::audit::run(&cli.global, command)).map(|()| 0),
        Command::Ingress(ingress::IngressCommand::HashPassword(args)) => {
            super::password_hash::run(&cli.global, &args).map(|()| 0)
        }
        Command::SiteProxy { ports } => block_on(site::proxy::serve(ports)).map(|()| 0),
        Command::AppServer(args) => block_on(smartnode_app_server::serve(*args)).map(|()| 0),
        Command::App(command) if app::local_command_name(&command).is_some() => {
            block_on(app::run_local(&cli.global, command)).map(|()| 0)
        }
        command => {
            let session = Session::new(cli.global)?;
            // A token may lack the rights for a command that an error hint suggests, so hints are checked against it.
            // Without a token, the caller is root or owns the node.
            let restricted = session.global.token_file.is_some().then(|| session.client.duplicate());
            let lookup = session.global.site.is_none().then(|| session.client.duplicate());
            let has_address = session.global.admin.is_some();
            block_on(async {
                match (Box::pin(run_client(session, command)).await, restricted) {
                    (Err(error), Some(client)) => Err(super::hints::restrict(&client, error).await),
                    (Err(error), None) if !has_address => Err(edition::explain_missing_context(error)),
                    (Ok(0), _) => match lookup.filter(|_| output::has_empty_list()) {
                        Some(client) => super::tenant_scope::check_tenant(client).await.map(|()| 0),
                        None => Ok(0),
                    },
                    (result, _) => result,
                }
            })
        }
    }
}

/// Rejects `--dry-run` for commands that do not implement it and would make real changes.
pub(crate) fn check_dry_run(command: &Command) -> Result<(), CliError> {
    let name = match command {
        Command::Init(_) => "init",
        Command::Join(_) => "join",
        Command::Start(_) => "start",
        Command::Backup(_) => "backup",
        Command::Demo { .. } => "demo",
        Command::CounterServer { .. } => "counter-server",
        Command::AppServer(_) => "app-server",
        Command::GitFollower => "git-follower",
        Command::SiteProxy { .. } => "site-proxy",
        Command::App(command) => match app::local_command_name(command) {
            Some(name) => name,
            None => return Ok(()),
        },
        Command::Manual { .. } => "manual",
        Command::Context(_) => "context",
        Command::Ui(_) => "ui",
        Command::Machine(MachineCommand::Exec(_)) => "machine exec",
        Command::Machine(MachineCommand::Console(_)) => "machine console",
        Command::Machine(MachineCommand::Cp(_)) => "machine cp",
        Command::Machine(MachineCommand::Forward { .. }) => "machine forward",
        Command::Snapshot(volume::SnapshotCommand::Cp(_)) => "snapshot cp",
        Command::Volume(volume::VolumeCommand::Backups(crate::repository::BackupsCommand::Cp(_))) => {
            "volume backups cp"
        }
        _ => return Ok(()),
    };
    Err(CliError::new(Exit::Usage, format!("smartnode {name} does not support --dry-run; nothing was done"))
        .hint(format!("see: smartnode {name} --help")))
}

/// Whether a command sends a single write to the ledger, which can then deduplicate retries by the idempotency key.
pub(crate) fn supports_idempotency_key(command: &Command) -> bool {
    match command {
        Command::Token(command) => !matches!(command, TokenCommand::List(_)),
        Command::Member(command) => !matches!(command, MemberCommand::List(_)),
        Command::Tenant(command) => !matches!(command, TenantCommand::List(_) | TenantCommand::Inspect { .. }),
        Command::Node(command) => {
            use NodeCommand::{Add, Balance, Inspect, List, Upgrade};
            !matches!(command, List(_) | Inspect(_) | Add(_) | Upgrade(_) | Balance(BalanceArgs { auto: None }))
        }
        Command::Image(command) => command.supports_idempotency_key(),
        Command::Certificate(command) => command.is_write(),
        Command::Credit(_) => true,
        Command::Run(run) => run.is_one_request(),
        Command::Network(command) => {
            use NetworkCommand::{Inspect, List, Trace};
            !matches!(command, List(_) | Inspect { .. } | Trace(_))
        }
        Command::Service(command) => command.supports_idempotency_key(),
        Command::Ca(command) => !matches!(command, super::ca::CaCommand::Status { .. }),
        Command::Secret(command) => command.supports_idempotency_key(),
        Command::Volume(command) => !command.is_read_only(),
        Command::Snapshot(command) => !command.is_read_only(),
        Command::Machine(command) => {
            use MachineCommand::*;
            matches!(
                command,
                Create(_) | Update(_) | Start(_) | Stop { .. } | Restart(_) | Delete(_) | Move(_) | Firewall { .. }
            )
        }
        _ => false,
    }
}

/// Runs a future on the current thread.
pub(crate) fn block_on<T>(work: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CliError::new(Exit::Failed, format!("failed to start the async runtime: {error}")))?;
    let result = runtime.block_on(work);
    // A blocked read of standard input must not prevent the process from exiting.
    runtime.shutdown_background();
    result
}

async fn list_at_all_sites(session: &mut Session, command: Command) -> Result<(), CliError> {
    use site::all::print;
    let tenant = &session.tenant().to_owned();
    match command {
        Command::Machine(MachineCommand::List(args)) => print(session, args.to_call(tenant)).await,
        Command::Ps(args) if args.services.is_empty() => {
            print(session, ops::ListMachines::at(tenant).full_page()).await
        }
        Command::Service(service::ServiceCommand::List(args)) => {
            print(session, ops::ListServices::at(tenant).full_page().labels(&args.labels)).await
        }
        Command::App(app::AppCommand::List(args)) => {
            print(session, ops::ListApps::at(tenant).full_page().labels(&args.labels)).await
        }
        Command::Projects(args) if args.is_list() => print(session, ops::ListProjects::at(tenant).full_page()).await,
        Command::Git(super::git::GitCommand::List) => print(session, ops::ListGitSources::at(tenant).full_page()).await,
        Command::Image(image::ImageCommand::List { check: false, .. }) => {
            print(session, ops::ListImages::at(tenant).full_page()).await
        }
        Command::Volume(volume::VolumeCommand::List) => print(session, ops::ListVolumes::at(tenant).full_page()).await,
        Command::Network(NetworkCommand::List(_)) => print(session, ops::ListNetworks::at(tenant).full_page()).await,
        Command::Secret(secret::SecretCommand::List) => print(session, ops::ListSecrets::at(tenant).full_page()).await,
        Command::Ingress(ingress::IngressCommand::List) => {
            print(session, ops::ListDomains::at(tenant).full_page()).await
        }
        Command::Standby(site::standbys::StandbyCommand::List) => {
            print(session, ops::ListStandbys::at(tenant).full_page()).await
        }
        _ => Err(site::all::not_a_list()),
    }
}

async fn top(session: &mut Session, mut args: super::top::TopArgs) -> Result<(), CliError> {
    super::targets::resolve_top(session, &mut args).await?;
    super::overview::run(session, args).await
}

/// Runs a command that talks to a node.
pub(crate) async fn run_client(mut session: Session, command: Command) -> Result<u8, CliError> {
    let session = &mut session;
    if matches!(command, Command::Stop(_) | Command::Leave(_) | Command::Recover(_)) {
        super::context::require_single_address(&session.global)?;
    } else if !matches!(command, Command::Status(_) | Command::Node(_) | Command::Whoami | Command::Events(_)) {
        super::tenant_scope::use_token_tenant(session).await?;
    }
    if session.global.site.as_deref() == Some(types::ALL_SITES) {
        return list_at_all_sites(session, command).await.map(|()| 0);
    }
    match command {
        Command::Site(command) => site::run(session, command).await,
        Command::Standby(command) => super::targets::run_standby(session, command).await,
        Command::Protect(command) => super::protect::run(session, command).await,
        Command::Status(status) => cluster::status(session, status).await,
        Command::Ui(args) => super::ui::run(session, args).await,
        Command::Top(args) => top(session, args).await,
        Command::Stop(stop) => {
            compose::confirm_daemon_stop(session)?;
            super::absence::warn_of_blocked_failovers(session, stop.absence).await;
            cluster::stop(session, stop).await
        }
        Command::Leave(leave) => cluster::leave(session, leave).await,
        Command::Token(token) => token::run(session, token).await,
        Command::Member(member) => member::run(session, member).await,
        Command::Whoami => member::whoami(session).await,
        Command::CanI(asked) => return member::can_i(session, asked).await,
        Command::Tenant(tenant) => tenant::run(session, tenant).await,
        Command::Events(events) => streams::run_events(session, events).await,
        Command::Alarm(command) => super::sink::run_alert(session, command).await,
        Command::Vpn(command) => super::vpn::run(session, command).await,
        Command::Sink(command) => super::sink::run(session, command).await,
        Command::LogRetention(args) => super::log_search::run_retention(session, args).await,
        Command::Usage(args) => super::usage::run(session, args).await,
        Command::Price(command) => super::usage::run_price(session, command).await,
        Command::Budget(command) => super::usage::run_budget(session, command).await,
        Command::Credit(command) => super::usage::run_credit(session, command).await,
        Command::Sso(command) => super::sso::run(session, command).await,
        Command::App(app) => app::run(session, app).await,
        Command::Node(node) => node::run(session, node).await,
        Command::Machine(machine) => return super::targets::run_machine(session, machine).await,
        Command::Run(run) => return run::run(session, *run).await,
        Command::Up(up) => compose::up(session, *up).await,
        Command::Down(down) => compose::down(session, down).await,
        Command::Projects(args) => compose::projects(session, args).await,
        Command::Git(command) => super::git::run(session, command).await,
        Command::Ps(ps) => compose::ps(session, ps).await,
        Command::Logs(logs) => compose::logs(session, logs).await,
        Command::Export(export) => compose::export(session, export).await,
        Command::Image(image) => image::run(session, image).await,
        Command::Service(service) => super::targets::run_service(session, service).await,
        Command::Disk(disk) => disk::run(session, disk).await,
        Command::Ingress(command) => ingress::run(session, command).await,
        Command::Domain(command) => super::domain::run(session, command).await,
        Command::Certificate(certificate) => super::certificate::run(session, certificate).await,
        Command::Network(network) => super::targets::run_network(session, network).await,
        Command::Ca(command) => super::ca::run(session, command).await,
        Command::Secret(secret) => secret::run(session, secret).await,
        Command::Volume(volume) => volume::run(session, volume).await,
        Command::Snapshot(snapshot) => volume::run_snapshot(session, snapshot).await,
        Command::Recover(recover) => recover::run(session, recover).await,
        Command::Backup(backup) => backup::run(session, backup).await,
        Command::Init(_) | Command::Join(_) | Command::Start(_) | Command::Exec(_) | Command::Config(_) => Ok(()),
        Command::Version | Command::Completion { .. } | Command::Unit(_) | Command::Context(_) => Ok(()),
        Command::Audit(_) | Command::Doctor(_) | Command::Debug(_) | Command::Restore(_) => Ok(()),
        Command::Catalog(_) | Command::SiteProxy { .. } | Command::GitFollower => Ok(()),
        Command::Demo { .. } | Command::CounterServer { .. } | Command::Manual { .. } | Command::AppServer(_) => Ok(()),
    }?;
    Ok(0)
}
