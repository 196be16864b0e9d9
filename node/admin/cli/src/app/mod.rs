//! `app`: JavaScript apps, on this host and in the cluster.
//!
//! The cluster stores and updates apps (`smartnode-deploy`). Their machines run the node's binary as `app-server`
//! (`smartnode-app-server`).

mod args;
mod change;
mod choice;
mod data_files;
mod db;
mod declared;
mod deploy;
mod dev;
mod engine;
mod errors;
mod installed;
mod kv;
mod local;
mod local_data;
mod process;
mod r2;
mod rights;
mod secrets;
mod source;
mod store;
mod version;
mod view;
mod watch;
mod workerd;

use smartnode_api_types::ops;
use smartnode_api_types::types::{AppTraffic, AppTrafficShare, GitKind, RollBackApp, app_stores_service};
use smartnode_settings::error::Result;

pub(crate) use self::args::AppCommand;
use self::change::{check_change, submit_change};
use super::flags::Global;
use super::output;
use super::session::Session;

/// Runs the commands that need no cluster. See [`local_command_name`].
pub(crate) async fn run_local(global: &Global, command: AppCommand) -> Result<()> {
    match command {
        AppCommand::Init { folder, example } => {
            output::print_text(global.output, "message", &local::init(&folder, &example)?)
        }
        AppCommand::Dev(args) => local::dev(global, *args).await,
        AppCommand::Test(source) => local::test(global.output, source).await,
        AppCommand::Export { source, to } => {
            output::print_text(global.output, "message", &local::export(&source, &to)?)
        }
        AppCommand::Db(command) => db::run_local(global, command).await,
        AppCommand::Kv(command) => match *command {
            kv::KvCommand::Bulk(command) => command.run_local(global).await,
            _ => Ok(()),
        },
        AppCommand::R2(command) => {
            let wrangler_env = std::env::var("CLOUDFLARE_ENV").ok();
            let variables =
                |folder| process::dev_variables(&args::SourceArgs { folder, environment: Vec::new(), wrangler_env });
            command.run_local(global, variables).await
        }
        _ => Ok(()),
    }
}

/// The name of a command that needs no cluster; none for other commands.
pub(crate) fn local_command_name(command: &AppCommand) -> Option<&'static str> {
    match command {
        AppCommand::Init { .. } => Some("app init"),
        AppCommand::Dev(_) => Some("app dev"),
        AppCommand::Test(_) => Some("app test"),
        AppCommand::Export { .. } => Some("app export"),
        AppCommand::Db(command) => command.local_name(),
        AppCommand::R2(command) => command.local_name(),
        AppCommand::Kv(command) => match &**command {
            kv::KvCommand::Bulk(command) => command.local_name(),
            _ => None,
        },
        _ => None,
    }
}

/// Runs the commands that need a cluster.
pub(crate) async fn run(session: &mut Session, command: AppCommand) -> Result<()> {
    match command {
        AppCommand::Deploy(args) => deploy::run(session, *args).await,
        AppCommand::List(args) => view::list(session, &args).await,
        AppCommand::Inspect(args) => view::inspect(session, &args.name).await,
        AppCommand::Logs(args) => view::logs(session, args).await,
        AppCommand::Rollback { name, to } => roll_back(session, &name, to).await,
        AppCommand::Traffic { name, parts } => split_traffic(session, &name, &parts).await,
        AppCommand::Secrets(command) => secrets::run(session, command).await,
        AppCommand::Db(command) => db::run(session, command).await,
        AppCommand::Kv(command) => kv::run(session, *command).await,
        AppCommand::R2(command) => command.run_in_cluster(session).await,
        AppCommand::Engine(command) => installed::run(session, command).await,
        AppCommand::Delete(args) => delete(session, &args.name).await,
        AppCommand::Init { .. } | AppCommand::Dev(_) | AppCommand::Test(_) | AppCommand::Export { .. } => Ok(()),
    }
}

async fn roll_back(session: &mut Session, name: &str, to: Option<u32>) -> Result<()> {
    crate::git::warn_if_followed(session, name).await;
    let operation =
        submit_change(session, name, ops::RollBackApp::at(session.tenant(), name).body(&RollBackApp { to })).await?;
    let version = operation
        .and_then(|operation| operation.version)
        .map_or("an earlier version".into(), |it| format!("version {it}"));
    session.report_done(&format!("rolled {name} back to {version}"))
}

async fn split_traffic(session: &mut Session, name: &str, shares: &[(u32, u8)]) -> Result<()> {
    let parts = shares.iter().map(|&(version, percent)| AppTrafficShare { version, percent }).collect();
    submit_change(session, name, ops::SetAppTraffic::at(session.tenant(), name).body(&AppTraffic { parts })).await?;
    let parts: Vec<String> =
        shares.iter().map(|(version, percent)| format!("{percent}% to version {version}")).collect();
    session.report_done(&format!("traffic for {name}: {}", parts.join(", ")))
}

async fn delete(session: &mut Session, name: &str) -> Result<()> {
    let app = view::get_app(session, name).await?;
    let source = crate::git::announce_end(session, name, GitKind::App).await;
    if !session.global.yes && !session.global.dry_run {
        let plan = check_change(session, ops::DeleteApp::at(session.tenant(), name)).await?;
        plan.notes.iter().for_each(|note| session.info(note));
    }
    session.confirm(&format!("Delete app {name} and all its versions from tenant {}", session.global.tenant()))?;
    if submit_change(session, name, ops::DeleteApp::at(session.tenant(), name)).await?.is_none() {
        return Ok(());
    }
    crate::git::finish_end(session, source).await;
    // A volume that other apps use stays with the stores service.
    let stores = ops::GetService::at(session.tenant(), &app_stores_service(name));
    if let Some(volume) = &app.volume
        && session.client.call(stores).await.is_err()
    {
        session.info(&format!("kept volume {volume}; to delete it, run `smartnode volume delete {volume}`"));
    }
    secrets::report_deleted(session, &app);
    kv::report_kept_stores(session, &app).await;
    session.report_done(&format!("app {name} deleted"))
}
