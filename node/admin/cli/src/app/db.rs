//! `app db`: runs SQL, migrations, imports and exports on an app's databases.
//!
//! Only the machine with the volume can open the files. The command therefore starts the node's binary inside it,
//! and exchanges one JSON request and response with it, or streams data (`remote`). The requests and their
//! execution are in `smartnode_app_server::data`.

mod remote;
mod target;

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use data_encoding::HEXLOWER;
use fabric::human;
use serde_json::json;
use smartnode_api_types::types::App;
use smartnode_app_server::data::{Location, Outcome, Request, Transfer, serve_request, serve_transfer};
use smartnode_js_engine::database::{DEFAULT_BINDING, MigrationReport, Migrations, SqlValue, StatementResult};
use smartnode_js_engine::worker::{Blobs, Manifest};
use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit, Result};

pub(super) use self::remote::Instance;
pub(super) use self::target::Target;
use super::data_files;
use super::errors::app_error;
use super::local_data::LocalData;
use super::view::get_app;
use crate::flags::Global;
use crate::output;
use crate::session::Session;

const SQL_BYTES_MAX: u64 = 16 << 20;
/// Longer values are shortened in tables.
const TEXT_CHARS_SHOWN: usize = 1000;
const BLOB_BYTES_SHOWN: usize = 32;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum DbCommand {
    /// Run SQL statements in one transaction
    Exec(ExecArgs),
    /// Apply pending migrations, or start a migration history
    ///
    /// Deployments apply migrations automatically, unless the database has tables but no migration history. This
    /// command starts that history, using the migrations of the running version.
    Migrate(MigrateArgs),
    /// Load an SQL dump in one transaction
    ///
    /// Reads the output of app db export, wrangler d1 export or the .dump command of sqlite3. A failed or interrupted
    /// import changes nothing. The app's writes wait until the import ends.
    Import(ImportArgs),
    /// Write a database as an SQL dump
    Export(ExportArgs),
    /// Serve one request inside an instance (internal)
    #[command(hide = true)]
    Serve {
        /// Directory of the databases
        data_dir: PathBuf,
        /// Directory of the manifest
        bundle_dir: PathBuf,
        /// Serve a request that streams data
        #[arg(long)]
        stream: bool,
        /// Directory of the secrets
        #[arg(long)]
        secrets: Option<PathBuf>,
        /// Name of the database or bucket on the volume, in place of a binding
        #[arg(long)]
        store: Option<String>,
    },
}

#[derive(Debug, Args)]
struct TargetArgs {
    /// Binding name of the database [default: DB, or the app's only database]
    #[arg(long, value_name = "BINDING")]
    database: Option<String>,
    /// Use the data that app dev keeps in this directory, and omit APP
    #[arg(long, value_name = "DIR", value_parser = text::path_parser())]
    local: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct ExecArgs {
    /// Name of the app.
    #[arg(required_unless_present = "local")]
    app: Option<String>,
    /// Statements to run [default: read from standard input]
    sql: Option<String>,
    /// Read the statements from a file
    #[arg(short, long, value_name = "FILE", conflicts_with = "sql", value_parser = text::path_parser())]
    file: Option<PathBuf>,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, Args)]
pub struct MigrateArgs {
    /// Name of the app.
    #[arg(required_unless_present = "local")]
    app: Option<String>,
    /// Record the migrations up to and including this one as applied, without running them
    #[arg(long, value_name = "FILE")]
    baseline: Option<String>,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, Args)]
pub struct ImportArgs {
    /// Name of the app.
    #[arg(required_unless_present = "local", conflicts_with = "local")]
    app: Option<String>,
    /// File to read [default: standard input]
    #[arg(short, long, value_name = "FILE", value_parser = text::path_parser())]
    file: Option<PathBuf>,
    /// Delete all rows first, and all tables too if the dump starts with a schema
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, Args)]
pub struct ExportArgs {
    /// Name of the app.
    #[arg(required_unless_present = "local", conflicts_with = "local")]
    app: Option<String>,
    /// File to write [default: standard output]
    #[arg(long, value_name = "FILE", value_parser = text::path_parser())]
    to: Option<PathBuf>,
    #[command(flatten)]
    target: TargetArgs,
}

impl TargetArgs {
    async fn find(&self, session: &mut Session, app: Option<&str>) -> Result<Instance> {
        Instance::find(session, app.unwrap_or_default(), self.database.as_deref()).await
    }

    fn open_local(&self) -> Result<LocalData> {
        LocalData::open(self.local.as_deref().unwrap_or(Path::new(".")))
    }
}

impl ImportArgs {
    async fn run(&self, global: &Global, mut target: Target<'_>) -> Result<()> {
        if self.replace && self.file.is_some() && io::stdin().is_terminal() && !global.yes && !global.dry_run {
            let database = self.target.database.as_ref().map_or("the database".into(), |it| format!("database {it}"));
            crate::stdin::confirm(&format!(
                "Replace all data in {database} of {}",
                self.app.as_deref().unwrap_or("app dev")
            ))?;
        }
        let database = self.target.database.clone();
        let transfer = Transfer::Import { database, should_replace: self.replace, is_dry_run: global.dry_run };
        let mut input = data_files::open_input(global, self.file.as_deref())?;
        let result = target.transfer(transfer, &mut input, &mut io::sink()).await.map_err(|error| match error.exit {
            Exit::Unreachable => error.hint("the import took effect completely or not at all; check with app db exec"),
            _ => error,
        });
        let statements = human::count(result?, "statement");
        drop(input);
        let message = match global.dry_run {
            true => format!("dry run: ran {statements} and rolled back; nothing was changed"),
            false => format!("imported {statements}"),
        };
        data_files::report_done(global, &message)
    }
}

impl ExportArgs {
    async fn run(&self, global: &Global, mut target: Target<'_>) -> Result<()> {
        let transfer = Transfer::Export { database: self.target.database.clone() };
        data_files::export(global, self.to.as_deref(), async |output| {
            let rows = target.transfer(transfer, &mut io::empty(), output).await?;
            Ok(format!("exported {}", human::count(rows, "row")))
        })
        .await
    }
}

impl DbCommand {
    /// The command's name, if it needs no cluster.
    pub(crate) fn local_name(&self) -> Option<&'static str> {
        match self {
            DbCommand::Exec(args) => args.target.local.as_ref().map(|_| "app db exec --local"),
            DbCommand::Migrate(args) => args.target.local.as_ref().map(|_| "app db migrate --local"),
            DbCommand::Import(args) => args.target.local.as_ref().map(|_| "app db import --local"),
            DbCommand::Export(args) => args.target.local.as_ref().map(|_| "app db export --local"),
            DbCommand::Serve { .. } => Some("app db serve"),
        }
    }
}

impl ExecArgs {
    fn read_sql(&self) -> Result<String> {
        let usage = |message: &str| CliError::new(Exit::Usage, message);
        // With --local there is no app name, so a single argument is the SQL.
        let typed =
            self.sql.as_ref().or(self.app.as_ref().filter(|_| self.target.local.is_some() && self.file.is_none()));
        match (typed, &self.file) {
            (Some(sql), _) => Ok(sql.clone()),
            (None, Some(file)) => text::read(file, SQL_BYTES_MAX)
                .map_err(|error| usage(&format!("failed to read {}: {error}", file.display()))),
            (None, None) if io::stdin().is_terminal() => {
                Err(usage("no SQL given").hint("pass the statements as an argument, with --file, or through a pipe"))
            }
            (None, None) => crate::stdin::read_all(SQL_BYTES_MAX),
        }
    }

    fn request(&self, is_dry_run: bool) -> Result<Request> {
        Ok(Request::Exec { database: self.target.database.clone(), sql: self.read_sql()?, is_dry_run })
    }
}

impl MigrateArgs {
    fn request(&self) -> Request {
        Request::Migrate { database: self.target.database.clone(), baseline: self.baseline.clone() }
    }

    async fn run(&self, session: &mut Session) -> Result<Outcome> {
        let instance = self.target.find(session, self.app.as_deref()).await?;
        if !instance.is_at_home {
            return instance.send(session, &self.request()).await;
        }
        let app = get_app(session, self.app.as_deref().unwrap_or_default()).await?;
        let read = Request::ReadMigrations { database: self.target.database.clone() };
        match Instance::of(session, &app).await?.send(session, &read).await? {
            Outcome::Migrations(read) => {
                let migrations = Migrations { baseline: self.baseline.clone(), is_requested: true, ..read };
                instance.send(session, &Request::Apply(vec![migrations])).await
            }
            failure => Ok(failure),
        }
    }
}

pub(crate) async fn run(session: &mut Session, command: DbCommand) -> Result<()> {
    let outcome = match &command {
        DbCommand::Exec(args) => {
            let request = args.request(session.global.dry_run)?;
            args.target.find(session, args.app.as_deref()).await?.send(session, &request).await?
        }
        DbCommand::Migrate(_) if session.global.dry_run => {
            return Err(CliError::new(Exit::Usage, "app db migrate does not support --dry-run"));
        }
        DbCommand::Migrate(args) => args.run(session).await?,
        DbCommand::Import(args) => {
            let instance = args.target.find(session, args.app.as_deref()).await?;
            return args.run(&session.global.clone(), Target::Cluster(session, instance)).await;
        }
        DbCommand::Export(args) => {
            let instance = args.target.find(session, args.app.as_deref()).await?;
            return args.run(&session.global.clone(), Target::Cluster(session, instance)).await;
        }
        DbCommand::Serve { .. } => return Ok(()),
    };
    print_outcome(&session.global, outcome)?;
    if session.global.dry_run {
        session.info("dry run: the transaction was rolled back; nothing was changed");
    }
    Ok(())
}

/// Runs the commands for which [`DbCommand::local_name`] is set.
pub(crate) async fn run_local(global: &Global, command: DbCommand) -> Result<()> {
    let (target, request) = match &command {
        DbCommand::Exec(args) => (&args.target, args.request(false)?),
        DbCommand::Migrate(args) => (&args.target, args.request()),
        DbCommand::Import(args) => return args.run(global, Target::Local(&args.target.open_local()?)).await,
        DbCommand::Export(args) => return args.run(global, Target::Local(&args.target.open_local()?)).await,
        DbCommand::Serve { data_dir, bundle_dir, stream, secrets, store } => {
            let location = Location { data_dir, bundle_dir, store: store.as_deref() };
            output::mark_stdout_used();
            return if *stream {
                serve_transfer(location, secrets.as_deref()).await
            } else {
                serve_request(location).await
            };
        }
    };
    print_outcome(global, request.execute(target.open_local()?.location()).await)
}

/// The running version's binding for the database that a new version has as `binding`. Only the cluster can locate any
/// other database.
fn running_binding<'a>(app: &'a App, manifest: &Manifest, binding: &str) -> Option<&'a str> {
    let ids = manifest.store_ids.get(binding).map_or([&None, &None], |it| [&it.id, &it.label]);
    let mut databases = app.bindings.iter().filter(|it| it.kind == "d1");
    let by_id =
        databases.clone().filter(|it| it.id.is_some() && ids.contains(&&it.id)).min_by_key(|it| it.name != binding);
    let by_name = databases.find(|it| it.name == binding && it.id.is_none());
    let default = (app.bindings.is_empty() && binding == DEFAULT_BINDING).then_some(DEFAULT_BINDING);
    by_name.or(by_id).map(|it| it.name.as_str()).or(default)
}

/// Applies a new version's migrations to the databases of the running one. An update may stop that version first, so a
/// migration that failed only then would interrupt the app.
///
/// # Errors
/// Only if a migration fails. Without a usable instance, the new version applies its migrations when it starts.
pub(crate) async fn migrate_running(
    session: &mut Session,
    app: &App,
    manifest: &Manifest,
    blobs: &Blobs,
) -> Result<()> {
    for migrations in Migrations::read_all(manifest, blobs).map_err(app_error)? {
        if let Some(binding) = running_binding(app, manifest, &migrations.binding)
            && let Ok(instance) = Instance::find(session, &app.name, Some(binding)).await
        {
            apply(session, &app.name, instance, Migrations { binding: binding.to_owned(), ..migrations }).await?;
        }
    }
    Ok(())
}

async fn apply(session: &mut Session, app: &str, instance: Instance, migrations: Migrations) -> Result<()> {
    match instance.send(session, &Request::Apply(vec![migrations])).await {
        Ok(Outcome::Migrated(report)) => {
            report
                .messages()
                .iter()
                .for_each(|message| session.info(&message.replace("migrate APP", &format!("migrate {app}"))));
        }
        Ok(Outcome::Failed(message)) => {
            let hint = "fix the migration and deploy again; the current version keeps running";
            return Err(CliError::new(Exit::Failed, message).hint(hint));
        }
        Ok(_) => {}
        Err(error) => session.info(&format!("migrations will run when the new version starts: {}", error.cause)),
    }
    Ok(())
}

fn print_outcome(global: &Global, outcome: Outcome) -> Result<()> {
    let (value, table, summary) = match outcome.into_result()? {
        Outcome::Results(results) if output::is_structured(global.output) => {
            (json!({ "results": results }), String::new(), None)
        }
        Outcome::Results(results) => (json!(null), format_results(&results), summarize(&results)),
        Outcome::Migrated(report) => (json!(report), String::new(), Some(summarize_migrations(&report))),
        _ => return Err(CliError::new(Exit::Failed, "unexpected response from the instance")),
    };
    if output::is_structured(global.output) {
        return output::print_details(global.output, &value, "");
    }
    output::print(&table)?;
    summary.filter(|_| !global.quiet).iter().for_each(|summary| output::print_diagnostic(summary));
    Ok(())
}

fn summarize_migrations(report: &MigrationReport) -> String {
    Some(report.messages().join("\n")).filter(|text| !text.is_empty()).unwrap_or_else(|| "no pending migrations".into())
}

/// Describes the statements that returned no table.
fn summarize(results: &[StatementResult]) -> Option<String> {
    let changes = results.iter().map(|result| result.meta.changes as usize).sum();
    let is_read_only = !results.is_empty() && changes == 0 && results.iter().all(|result| !result.columns.is_empty());
    let (statements, rows) = (human::count(results.len(), "statement"), human::count(changes, "row"));
    (!is_read_only).then(|| format!("ran {statements}; {rows} changed"))
}

fn format_results(results: &[StatementResult]) -> String {
    let table = |result: &StatementResult| {
        let columns: Vec<String> = result.columns.iter().map(|name| name.replace(char::is_control, " ")).collect();
        let rows: Vec<Vec<String>> = result.rows.iter().map(|row| row.iter().map(format_value).collect()).collect();
        output::format_table(&columns.iter().map(String::as_str).collect::<Vec<_>>(), &rows)
    };
    results.iter().filter(|result| !result.columns.is_empty()).map(table).collect::<Vec<_>>().join("\n")
}

fn format_value(value: &SqlValue) -> String {
    match value {
        SqlValue::Null => "NULL".to_owned(),
        SqlValue::Integer(number) => number.to_string(),
        SqlValue::Real(number) => format!("{number:?}"),
        SqlValue::Text(text) => match text.char_indices().nth(TEXT_CHARS_SHOWN) {
            Some((end, _)) => format!("{}... ({})", &text[..end], human::bytes(text.len() as u64)),
            None => text.clone(),
        },
        SqlValue::Blob(bytes) if bytes.len() > BLOB_BYTES_SHOWN => {
            format!("blob ({})", human::bytes(bytes.len() as u64))
        }
        SqlValue::Blob(bytes) => format!("x'{}'", HEXLOWER.encode(bytes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_statements_with_columns_are_shown_as_tables() {
        let results = json!([
            { "columns": [], "rows": [], "meta": { "changes": 2 } },
            { "columns": ["a", "b"], "rows": [[1.0, null], ["x\ny", [0, 255]]], "meta": {} },
        ]);
        let results: Vec<StatementResult> = serde_json::from_str(&results.to_string()).unwrap();
        assert_eq!(format_results(&results), "A     B\n1.0   NULL\nx\\ny  x'00ff'\n");
        assert_eq!(summarize(&results).as_deref(), Some("ran 2 statements; 2 rows changed"));
        assert_eq!(summarize(&results[1..]), None);
    }
}
