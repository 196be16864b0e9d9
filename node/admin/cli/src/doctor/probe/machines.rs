//! Starts the probe's machines, and runs tasks in them. Each runs its own node's binary on an almost empty image, so
//! the probe needs no registry and works across architectures.

use std::io;
use std::time::Duration;

use data_encoding::HEXLOWER;
use serde_json::{Value, json};
use smartnode_api_types::client::Body;
use smartnode_api_types::frames::ExecFrame;
use smartnode_api_types::ops;
use smartnode_api_types::types::{MachineState, MachineStatus, Node};
use smartnode_image_store::images::service::OWN_BINARY_LINK;
use smartnode_settings::error::{CliError, Exit, Result};

use super::plan::Endpoint;
use super::task::{Action, LIFETIME, Outcome, SERVER_PORT, Task};
use crate::session::Session;

/// The name of the image, the network and the volume.
pub(super) const RESOURCE: &str = "probe";
const OUTPUT_BYTES_MAX: usize = 4 << 10;
/// Added to `--timeout` for the pauses between a task's connections.
const TASK_MARGIN: Duration = Duration::from_secs(10);

fn archive(files: &[(&str, &[u8])]) -> io::Result<Vec<u8>> {
    let mut builder = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        builder.append_data(&mut header, path, *content)?;
    }
    builder.into_inner()
}

/// Imports the image, in the format of `docker save`.
pub(super) async fn import_image(session: &mut Session) -> Result<()> {
    let layer = archive(&[("etc/nsswitch.conf", b"hosts: dns\n".as_slice())])?;
    let digest = format!("sha256:{}", HEXLOWER.encode(ring::digest::digest(&ring::digest::SHA256, &layer).as_ref()));
    let config = json!({ "os": "linux", "rootfs": { "type": "layers", "diff_ids": [digest] } }).to_string();
    let manifest = json!([{ "Config": "config.json", "RepoTags": [], "Layers": ["layer.tar"] }]).to_string();
    let files = [("manifest.json", manifest.as_bytes()), ("config.json", config.as_bytes()), ("layer.tar", &layer[..])];
    let call = ops::ImportImage::at(session.tenant()).with(ops::ImportImageQuery::NAME, RESOURCE);
    session.client.call_upload(call, Body::from(archive(&files)?)).await?;
    Ok(())
}

/// The part of a spec that connects a machine to the network and publishes its server.
///
/// The port is bound to one address. If it were published on all, each machine's own node would serve it, and no
/// connection would pass another host's firewall. A forwarded address has no listener, but is published as well, since
/// machines may connect to a node only at published ports.
pub(super) fn published_at(Endpoint { address, forwarded_to, .. }: &Endpoint) -> Value {
    let addresses = [address.ip()].into_iter().chain(*forwarded_to);
    let ports: Vec<Value> = addresses
        .map(|ip| json!({ "ip": ip.to_string(), "host_port": address.port(), "machine_port": SERVER_PORT }))
        .collect();
    json!({ "networks": [{ "network": RESOURCE }], "publish": ports })
}

/// Creates a server that responds with the tenant's name. `spec` has the fields that differ between machines.
pub(super) async fn create(session: &mut Session, name: &str, node: &Node, mut spec: Value) -> Result<()> {
    let task = Task { action: Action::Serve { reply: session.tenant().to_owned() }, timeout: LIFETIME };
    spec["image"] = json!(RESOURCE);
    spec["engine"] = json!(true);
    spec["command"] = json!(["doctor", "--task", json!(task).to_string()]);
    spec["node"] = json!(node.name);
    spec["restart"] = json!("never");
    spec["stop_signal"] = json!("SIGKILL");
    spec["cpu_millis"] = json!(50);
    spec["memory_bytes"] = json!(32 << 20);
    let body = json!({ "name": name, "spec": spec });
    session.write_no_response(ops::CreateMachine::at(session.tenant()).partial_body(&body)).await
}

pub(super) async fn wait_ready(session: &mut Session, name: &str) -> Result<()> {
    let ready = ops::GetMachine::at(session.tenant(), name).wait("ready");
    let Err(error) = session.wait_for::<Value>(ready, "smartnode tenant list").await else { return Ok(()) };
    // The wait also fails if no node could open the port, which most tests do not need.
    if error.exit == Exit::Conflict && port_error(session, name).await.is_some() { Ok(()) } else { Err(error) }
}

pub(super) async fn status(session: &Session, name: &str) -> Option<MachineStatus> {
    let mut client = session.client.duplicate();
    Some(client.call(ops::GetMachine::at(session.tenant(), name)).await.ok()?.item.status)
}

/// Why a running machine's own node does not listen on its port, for example because the address is a router's.
pub(super) async fn port_error(session: &Session, name: &str) -> Option<String> {
    status(session, name).await.filter(|status| status.state == MachineState::Running)?.reason
}

/// Fails only if the task could not run.
pub(super) async fn run_task(session: &Session, machine: &str, action: Action) -> Result<Outcome> {
    let task = Task { action, timeout: session.global.timeout / 4 };
    let body = json!({ "argv": [OWN_BINARY_LINK, "doctor", "--task", json!(task).to_string()] });
    let failed = |cause: &str| CliError::new(Exit::Failed, format!("failed to run the test: {}", cause.trim()));
    let run = async {
        let mut client = session.client.duplicate();
        let mut stream = client.call_upgrade(ops::Exec::at(session.tenant(), machine).partial_body(&body)).await?;
        let mut output = Vec::new();
        while output.len() <= OUTPUT_BYTES_MAX {
            match ExecFrame::read(&mut stream).await? {
                Some(ExecFrame::Stdout(bytes) | ExecFrame::Stderr(bytes)) => output.extend(bytes),
                Some(ExecFrame::Failed(cause)) => return Err(failed(&cause)),
                Some(ExecFrame::Exit(code)) if output.is_empty() => return Err(failed(&format!("exit code {code}"))),
                None => return Err(failed("the connection to the machine closed")),
                Some(_) => break,
            }
        }
        serde_json::from_slice::<Outcome>(&output).map_err(|_| failed(&String::from_utf8_lossy(&output)))
    };
    let limit = session.global.timeout.saturating_add(TASK_MARGIN);
    tokio::time::timeout(limit, run).await.map_err(|_| CliError::new(Exit::Timeout, "the test timed out"))?
}
