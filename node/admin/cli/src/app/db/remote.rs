//! Sends a database request to an app's instance, through the exec API. No shell is involved.

use std::io::{Read, Write};
use std::path::Path;

use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::frames::ExecFrame;
use smartnode_api_types::ops;
use smartnode_api_types::types::{APP_LABEL, App, AppBinding, Exec, Service, app_stores_service};
use smartnode_app_server::data::{MESSAGE_BYTES_MAX, Outcome, Request, Transfer, encode_chunk, select};
use smartnode_image_store::images::service::OWN_BINARY_LINK;
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use crate::app::errors::app_error;
use crate::app::view::get_app;
use crate::session::Session;
use crate::terminal::{HEARTBEAT_TIMEOUT, check_revocation, connection_lost, heartbeat_lost};

const FRAME_BYTES: usize = 16 << 10;
const STDERR_BYTES_MAX: usize = 64 << 10;
const USAGE_ERROR: i32 = 2;
/// The exit code of an exec whose binary does not exist.
const COMMAND_NOT_FOUND: i32 = 127;
/// The data directory of an instance without a volume. Nothing can be created in it.
const NO_DATA_DIR: &str = "/dev/null";

/// The machine that has one of an app's stores.
pub(in crate::app) struct Instance {
    machine: String,
    data_dir: String,
    secrets_dir: Option<String>,
    argv: Vec<String>,
    /// The machine knows the store by its name on the volume, and does not have the app's migrations.
    pub(super) is_at_home: bool,
}

fn not_ready(kind: &str, name: &str) -> CliError {
    CliError::new(Exit::Conflict, format!("{kind} {name} has no ready instance"))
        .hint(format!("show its state: smartnode {kind} inspect {name}"))
}

fn value_of<'a>(command: &'a [String], flag: &str) -> Option<&'a String> {
    command.windows(2).find(|pair| pair[0] == flag).map(|pair| &pair[1])
}

/// The directory of the file that follows `flag` on the instance's command line.
fn directory_of(command: &[String], flag: &str) -> Option<String> {
    Some(Path::new(value_of(command, flag)?).parent()?.to_string_lossy().into_owned())
}

impl Instance {
    /// The process that has the database of a binding, or the app's default database.
    pub(in crate::app) async fn find(session: &mut Session, app: &str, binding: Option<&str>) -> Result<Self> {
        let app = get_app(session, app).await?;
        let declared: Vec<&str> = app.bindings.iter().filter(|it| it.kind == "d1").map(|it| it.name.as_str()).collect();
        let name = match select(&declared, binding.map(str::to_owned)) {
            Ok(name) => name,
            Err(error) => return Outcome::from(error).into_result().and(Err(failed("no such database"))),
        };
        let binding = app.bindings.iter().find(|it| it.kind == "d1" && it.name == name);
        let (home, store) = binding.map_or((None, None), |it| (it.app.as_deref(), it.store.clone()));
        if home.is_some() || app.stores_service.is_some() {
            return Instance::at_home(session, home.unwrap_or(&app.name), store.unwrap_or(name)).await;
        }
        if app.volume.is_none() {
            return Err(CliError::new(Exit::NotFound, format!("app {} has no database", app.name))
                .hint(format!("add one: smartnode app deploy APP_DIRECTORY --name {} --db", app.name)));
        }
        Instance::of(session, &app).await
    }

    /// The process that has the bucket of a binding, or the app's only bucket.
    pub(in crate::app) async fn find_with_bucket(
        session: &mut Session,
        app: &str,
        binding: Option<&str>,
    ) -> Result<Self> {
        let app = get_app(session, app).await?;
        let is_selected = |it: &&AppBinding| it.kind == "r2" && binding.is_none_or(|name| it.name == name);
        let is_on_s3 = |it: &AppBinding| app.secrets.contains(&format!("R2_{}_S3_URL", it.name));
        if let [it] = app.bindings.iter().filter(is_selected).collect::<Vec<_>>()[..]
            && let Some(store) = it.store.clone().filter(|_| !is_on_s3(it))
            && (it.app.is_some() || app.stores_service.is_some())
        {
            return Instance::at_home(session, it.app.as_deref().unwrap_or(&app.name), store).await;
        }
        Instance::of(session, &app).await
    }

    /// The companion service of an app, which may have been deleted, or else its instance.
    async fn at_home(session: &mut Session, home: &str, store: String) -> Result<Self> {
        let service = match session.client.call(ops::GetService::at(session.tenant(), &app_stores_service(home))).await
        {
            Err(failure) if failure.class == Class::NotFound => None,
            service => Some(service?.item),
        };
        let is_companion = |it: &Service| it.spec.machine.labels.get(APP_LABEL).is_some_and(|app| app == home);
        let mut instance = match service.filter(is_companion) {
            Some(service) => {
                let ready = service.machines.iter().find(|machine| machine.ready);
                let ready = ready.ok_or_else(|| not_ready("service", &service.name))?;
                Instance::in_machine(session, &ready.name).await?
            }
            None => {
                let app = get_app(session, home).await?;
                Instance::of(session, &app).await?
            }
        };
        instance.argv.push(format!("--store={store}"));
        Ok(Instance { is_at_home: true, ..instance })
    }

    /// A ready instance of the app itself.
    pub(super) async fn of(session: &mut Session, app: &App) -> Result<Self> {
        let ready = app.instances.iter().find(|instance| instance.ready);
        Instance::in_machine(session, &ready.ok_or_else(|| not_ready("app", &app.name))?.name).await
    }

    async fn in_machine(session: &mut Session, machine: &str) -> Result<Self> {
        let command = session.client.call(ops::GetMachine::at(session.tenant(), machine)).await?.item.spec.command;
        let bundle_dir = directory_of(&command, "--packed").ok_or_else(|| failed("it does not run an app"))?;
        let data_dir = directory_of(&command, "--db").unwrap_or_else(|| NO_DATA_DIR.to_owned());
        let argv = [OWN_BINARY_LINK, "app", "db", "serve", &data_dir, &bundle_dir].map(str::to_owned).into();
        let secrets_dir = value_of(&command, "--secrets").cloned();
        Ok(Instance { machine: machine.to_owned(), data_dir, secrets_dir, argv, is_at_home: false })
    }

    async fn start(&self, session: &mut Session, flags: &[&str]) -> Result<impl AsyncRead + AsyncWrite + use<>> {
        let argv = self.argv.iter().cloned().chain(flags.iter().map(|&flag| flag.to_owned())).collect();
        // SQLite sorts a large index in temporary files, for which only the volume has space.
        let env = [("SQLITE_TMPDIR".to_owned(), self.data_dir.clone())].into();
        let (user, workdir) = Default::default();
        let exec = Exec { argv, stdin: true, env, user, workdir, terminal: None };
        Ok(session.client.call_upgrade(ops::Exec::at(session.tenant(), &self.machine).body(&exec)).await?)
    }

    pub(super) async fn send(self, session: &mut Session, request: &Request) -> Result<Outcome> {
        let request = serde_json::to_vec(request).map_err(app_error)?;
        let (from, to) = tokio::io::split(self.start(session, &[]).await?);
        let mut response = Vec::new();
        let collect = |bytes: &[u8]| {
            if response.len() + bytes.len() > MESSAGE_BYTES_MAX {
                return Err(failed("the response is too large"));
            }
            response.extend_from_slice(bytes);
            Ok(())
        };
        let result = tokio::select! {
            biased;
            result = receive(from, collect) => result,
            result = send_input(to, &request) => result,
        };
        check_revocation(session, result).await?;
        serde_json::from_slice(&response).map_err(app_error)
    }

    pub(super) async fn stream(
        &self,
        session: &mut Session,
        transfer: &Transfer,
        input: &mut dyn Read,
        output: &mut dyn Write,
    ) -> Result<Outcome> {
        let request = serde_json::to_string(transfer).map_err(app_error)? + "\n";
        let mut flags = vec!["--stream"];
        flags.extend(self.secrets_dir.iter().flat_map(|directory| ["--secrets", directory.as_str()]));
        let (from, to) = tokio::io::split(self.start(session, &flags).await?);
        let result = tokio::select! {
            biased;
            result = receive(from, |bytes: &[u8]| output.write_all(bytes).map_err(CliError::from)) => result,
            error = stream_input(to, request, input) => Err(error),
        };
        check_revocation(session, result).await?.ok_or_else(|| failed("the response is missing"))
    }
}

fn failed(cause: &str) -> CliError {
    CliError::new(Exit::Failed, format!("failed to run the request in the instance: {cause}"))
}

/// Returns only if the input cannot be read.
async fn stream_input(mut to: impl AsyncWrite + Unpin, request: String, input: &mut dyn Read) -> CliError {
    let (mut bytes, mut buffer) = (request.into_bytes(), vec![0; FRAME_BYTES - size_of::<u32>()]);
    while ExecFrame::Stdin(bytes).write(&mut to).await.is_ok() {
        bytes = match input.read(&mut buffer) {
            Ok(0) => return send_input(to, &encode_chunk(&[])).await,
            Ok(length) => encode_chunk(&buffer[..length]),
            Err(error) => return CliError::new(Exit::Failed, format!("failed to read the input: {error}")),
        };
    }
    std::future::pending().await
}

/// Finds the outcome of a transfer among any warnings.
fn find_outcome(stderr: &[u8]) -> Option<Outcome> {
    stderr.split(|&byte| byte == b'\n').find_map(|line| serde_json::from_slice(line).ok())
}

/// Never returns: if the process exits early, its output has the reason.
async fn send_input<T>(mut to: impl AsyncWrite + Unpin, input: &[u8]) -> T {
    for chunk in input.chunks(FRAME_BYTES).chain([&[][..]]) {
        if ExecFrame::Stdin(chunk.to_vec()).write(&mut to).await.is_err() {
            break;
        }
    }
    std::future::pending().await
}

/// Passes on standard output, and returns the outcome on standard error, if there is one.
async fn receive(
    mut from: impl AsyncRead + Unpin,
    mut on_stdout: impl FnMut(&[u8]) -> Result<()>,
) -> Result<Option<Outcome>> {
    let mut stderr = Vec::new();
    loop {
        let frame = timeout(HEARTBEAT_TIMEOUT, ExecFrame::read(&mut from)).await.map_err(|_| heartbeat_lost())?;
        match frame.map_err(connection_lost)? {
            Some(ExecFrame::Stdout(bytes)) => on_stdout(&bytes)?,
            Some(ExecFrame::Stderr(bytes)) if stderr.len() < STDERR_BYTES_MAX => {
                stderr.extend(bytes);
                // A failure ends the transfer at once, without sending the remaining input.
                find_outcome(&stderr).map(Outcome::into_result).transpose()?;
            }
            Some(ExecFrame::Exit(0)) => return Ok(find_outcome(&stderr)),
            Some(ExecFrame::Exit(USAGE_ERROR)) => {
                let cause = String::from_utf8_lossy(&stderr);
                return Err(failed(cause.lines().next().unwrap_or_default()).hint(
                    "if the instance was started by an older version, upgrade its node and deploy the app again",
                ));
            }
            Some(ExecFrame::Exit(COMMAND_NOT_FOUND)) => {
                return Err(CliError::new(
                    Exit::Conflict,
                    "the instance was started by a version before smartnode 0.5",
                )
                .hint("upgrade the node, then deploy the app again"));
            }
            Some(ExecFrame::Exit(code)) => {
                return Err(failed(format!("exited with code {code}. {}", String::from_utf8_lossy(&stderr)).trim()));
            }
            Some(ExecFrame::Failed(cause)) => return Err(failed(&cause)),
            Some(_) => {}
            None => return Err(Failure::unreachable("the connection to the instance closed unexpectedly").into()),
        }
    }
}
