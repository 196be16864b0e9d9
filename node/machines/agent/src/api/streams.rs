//! Admin API for streams: logs, sessions and forwarded ports. The machine may be on another node.

use std::time::Duration;

use fabric::model::{MachineRecord, Name};
use fabric::{Code, ConnectionClass, wire};
use futures_util::stream::{self, BoxStream, StreamExt};
use raft_store::command::MachineAccess;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{CopyFiles, Exec, LogLine, Window};
use smartnode_cluster::{CONNECT_STREAM, ConnectRequestV1};
use smartnode_runtime::log::Selection;
use smartnode_runtime::session::{CopySpec, ExecSpec, ExportSpec, Request};
use smartnode_runtime::terminal::WindowSize;

use crate::agent::Agent;
use crate::sessions;
use crate::sessions::logs::LogFollower;

/// Timeout for the machine's owner node to open a stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Rewrites the error from opening a stream: replaces the machine id with its name, and adds a hint on how to start the
/// machine.
fn explain_failure(failure: impl Into<Failure>, machine: &MachineRecord) -> Failure {
    let (mut failure, name) = (failure.into(), &machine.name);
    let refusal = &mut failure.refusal;
    refusal.message = refusal.message.replace(&machine.id.short(), name.as_str());
    let verb = match refusal.code {
        // The machine is in the ledger, so "not found" means that its node has not created it yet.
        Code::NotFound => {
            let message = format!("machine {name} has not started yet: preparing the image and disk");
            return Failure::new(Code::NotStarted, message).hint(format!("smartnode machine start {name} --wait"));
        }
        Code::Outdated => "restart",
        Code::State => "start",
        _ => return failure,
    };
    failure.hint(format!("smartnode machine {verb} {name} --wait"))
}

impl Agent {
    /// The last `count` lines of a machine's log, from whichever node runs it. Empty if that node does not respond in
    /// time.
    pub async fn log_tail(&self, record: &MachineRecord, count: u32) -> Vec<String> {
        let read = async {
            let selection = Selection { tail: Some(count), last_bytes: Some(64 << 10), ..Selection::default() };
            let mut reader = LogFollower::open(self, record.placement?.node, record.id, selection).await.ok()?;
            let mut lines = Vec::new();
            while lines.len() < count as usize
                && let Some(Ok(line)) = reader.next().await
            {
                lines.push(line.text);
            }
            Some(lines)
        };
        tokio::time::timeout(OPEN_TIMEOUT, read).await.ok().flatten().unwrap_or_default()
    }

    /// Opens a session whose output is an image in a builder's storage.
    pub async fn export_built_image(
        &self,
        read: &Read,
        tenant: &Name,
        name: &Name,
        image: ExportSpec,
    ) -> Result<Duplex> {
        self.open_session(read, tenant, name, Request::ExportImage(image)).await
    }

    /// Opens a session in a machine on any node.
    async fn open_session(&self, read: &Read, tenant: &Name, name: &Name, request: Request) -> Result<Duplex> {
        self.requests.prepare_read(read).await?;
        let (record, owner) = self.requests.record_and_owner(tenant, name)?;
        let kind = match request {
            Request::Console => MachineAccess::Console,
            Request::CopyFiles(_) | Request::ExportImage(_) => MachineAccess::Copy,
            _ => MachineAccess::Exec,
        };
        self.requests.admit_session(&read.caller, &record, kind).await?;
        let opened = sessions::open(self, owner, record.id, request).await;
        opened.map_err(|error| explain_failure(error, &record))
    }
}

impl Agent {
    /// The node's clock in Unix milliseconds, for relative times in queries.
    pub fn wall_ms(&self) -> u64 {
        self.cluster.seams().clock.wall().as_millis() as u64
    }

    /// Streams a machine's log from its owner node.
    pub async fn logs(
        &self,
        read: &Read,
        tenant: &Name,
        name: &Name,
        query: LogQuery,
    ) -> Result<BoxStream<'static, Result<LogLine>>> {
        self.requests.prepare_read(read).await?;
        let (record, owner) = self.requests.record_and_owner(tenant, name)?;
        let LogQuery { tail, follow, since_ms, until_ms } = query;
        let tail = tail.map(|tail| u32::try_from(tail).unwrap_or(u32::MAX));
        let selection = Selection { tail, follow, since_ms, until_ms, ..Selection::default() };
        let reader = LogFollower::open(self, owner, record.id, selection).await;
        let reader = reader.map_err(|error| explain_failure(error, &record))?;
        let lines = stream::unfold(reader, |mut reader| async { reader.next().await.map(|line| (line, reader)) });
        Ok(lines.boxed())
    }

    /// Runs a command in a machine. The stream carries exec frames: stdin and EOF to the machine, and stdout,
    /// stderr and finally the exit code from it. Dropping the stream terminates the command.
    pub async fn exec(&self, read: &Read, tenant: &Name, name: &Name, query: Exec) -> Result<Duplex> {
        let Exec { argv, stdin, env, user, workdir, terminal } = query;
        let terminal = terminal.map(|Window { rows, columns }| WindowSize { rows, columns });
        let command = ExecSpec { argv, stdin, env: env.into_iter().collect(), user, workdir, terminal };
        self.open_session(read, tenant, name, Request::Exec(command)).await
    }

    /// Attaches to the input and new output of the machine's main process, using the same frames as `exec`.
    pub async fn console(&self, read: &Read, tenant: &Name, name: &Name) -> Result<Duplex> {
        self.open_session(read, tenant, name, Request::Console).await
    }

    /// Copies files out of or into a machine. The archive is carried as stdout or stdin frames.
    pub async fn copy(&self, read: &Read, tenant: &Name, name: &Name, query: CopyFiles) -> Result<Duplex> {
        let CopyFiles { path, into: upload, follow, unpack, owners: keep_owners } = query;
        let files = CopySpec { path, upload, follow, unpack, keep_owners };
        self.open_session(read, tenant, name, Request::CopyFiles(files)).await
    }

    /// Connects to a TCP port inside a machine.
    pub async fn connect(&self, read: &Read, tenant: &Name, name: &Name, port: u16) -> Result<Duplex> {
        self.requests.prepare_read(read).await?;
        let (record, owner) = self.requests.record_and_owner(tenant, name)?;
        self.requests.admit_session(&read.caller, &record, MachineAccess::Forward).await?;
        if owner == self.cluster.me() {
            let connected = self.runtime.connect(record.id, port).await;
            return Ok(Box::new(connected.map_err(|error| explain_failure(error, &record))?));
        }
        let header = wire::encode(&ConnectRequestV1 { machine: record.id, port });
        let opened =
            self.cluster.open_stream(owner, ConnectionClass::Session, CONNECT_STREAM, header, OPEN_TIMEOUT).await;
        Ok(Box::new(opened.map_err(|error| explain_failure(error, &record))?))
    }
}

#[cfg(test)]
mod tests {
    use fabric::Refusal;
    use smartnode_runtime::RuntimeError;

    use super::*;

    #[test]
    fn stopped_machine_error_has_name_and_start_hint() {
        let machine = smartnode_cluster::fixtures::machine(3, None);
        let state = |id| RuntimeError::State { id, state: "stopped".into(), hint: "start the machine first".into() };
        let failure = explain_failure(state(machine.id), &machine);
        assert_eq!(failure.refusal.message, format!("machine {} is stopped; start the machine first", machine.name));
        assert_eq!(failure.refusal.hint, Some(format!("smartnode machine start {} --wait", machine.name)));
        // The same error, received as a refusal from another node.
        let remote = Refusal::from(state(machine.id));
        assert_eq!(explain_failure(remote, &machine), failure);
        let unknown = explain_failure(Refusal::from(RuntimeError::NotFound(machine.id)), &machine);
        assert!(unknown.refusal.message.contains("has not started yet"), "{unknown}");
        let restart = Some(format!("smartnode machine restart {} --wait", machine.name));
        let outdated = explain_failure(RuntimeError::Outdated { id: machine.id, what: "console" }, &machine);
        assert_eq!((&outdated.refusal.code, &outdated.refusal.hint), (&Code::Outdated, &restart));
        let unsupported = explain_failure(RuntimeError::Unsupported("no".into()), &machine);
        assert_eq!(unsupported.refusal.hint, None);
    }
}
