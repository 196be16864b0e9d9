//! Sends a database request to an app's instance, through the exec API. No shell is involved.

use std::path::Path;

use smartnode_api_types::failure::Failure;
use smartnode_api_types::frames::ExecFrame;
use smartnode_api_types::ops;
use smartnode_api_types::types::Exec;
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_storage::images::service::OWN_BINARY_LINK;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use super::request::{MESSAGE_BYTES_MAX, Outcome, Request};
use crate::app::errors::app_error;
use crate::app::view::get_app;
use crate::session::Session;
use crate::terminal::{HEARTBEAT_TIMEOUT, check_revocation, connection_lost, heartbeat_lost};

const FRAME_BYTES: usize = 16 << 10;
const STDERR_BYTES_MAX: usize = 4 << 10;
/// The exit code of an exec whose binary does not exist.
const COMMAND_NOT_FOUND: i32 = 127;

/// The instance that has an app's databases.
pub(super) struct Instance {
    machine: String,
    argv: Vec<String>,
}

/// The directory of the file that follows `flag` on the instance's command line.
fn directory_of(command: &[String], flag: &str) -> Option<String> {
    let file = &command.windows(2).find(|pair| pair[0] == flag)?[1];
    Some(Path::new(file).parent()?.to_string_lossy().into_owned())
}

impl Instance {
    pub(super) async fn find(session: &mut Session, app: &str) -> Result<Self> {
        let instances = get_app(session, app).await?.instances;
        let Some(instance) = instances.iter().find(|instance| instance.ready) else {
            return Err(CliError::new(Exit::Conflict, format!("app {app} has no ready instance"))
                .hint(format!("show its state: smartnode app inspect {app}")));
        };
        let command =
            session.client.call(ops::GetMachine::at(session.tenant(), &instance.name)).await?.item.spec.command;
        let (Some(data_dir), Some(bundle_dir)) = (directory_of(&command, "--db"), directory_of(&command, "--packed"))
        else {
            return Err(CliError::new(Exit::NotFound, format!("app {app} has no database"))
                .hint(format!("add one: smartnode app deploy --name {app} --db")));
        };
        let argv = [OWN_BINARY_LINK, "app", "db", "serve", &data_dir, &bundle_dir].map(str::to_owned).into();
        Ok(Instance { machine: instance.name.clone(), argv })
    }

    pub(super) async fn send(self, session: &mut Session, request: &Request) -> Result<Outcome> {
        let request = serde_json::to_vec(request).map_err(app_error)?;
        let (user, workdir) = Default::default();
        let exec = Exec { argv: self.argv, stdin: true, env: Default::default(), user, workdir, terminal: None };
        let (from, to) = tokio::io::split(
            session.client.call_upgrade(ops::Exec::at(session.tenant(), &self.machine).body(&exec)).await?,
        );
        let response = tokio::select! {
            biased;
            response = receive(from) => response,
            response = send_input(to, &request) => response,
        };
        serde_json::from_slice(&check_revocation(session, response).await?).map_err(app_error)
    }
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

async fn receive(mut from: impl AsyncRead + Unpin) -> Result<Vec<u8>> {
    let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
    let failed =
        |cause: &str| CliError::new(Exit::Failed, format!("failed to run the request in the instance: {cause}"));
    loop {
        let frame = timeout(HEARTBEAT_TIMEOUT, ExecFrame::read(&mut from)).await.map_err(|_| heartbeat_lost())?;
        match frame.map_err(connection_lost)? {
            Some(ExecFrame::Stdout(bytes)) if stdout.len() + bytes.len() > MESSAGE_BYTES_MAX => {
                return Err(failed("the response is too large"));
            }
            Some(ExecFrame::Stdout(bytes)) => stdout.extend(bytes),
            Some(ExecFrame::Stderr(bytes)) if stderr.len() < STDERR_BYTES_MAX => stderr.extend(bytes),
            Some(ExecFrame::Exit(0)) => return Ok(stdout),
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
