//! Admin API handlers that upgrade the connection to a stream into a machine: exec, console, copy and forward.

use std::sync::{Arc, Weak};

use smartnode_api::handler::*;
use smartnode_api_types::backend::{Read, Result};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{CopyFiles, Exec, Window};

use crate::agent::Agent;

pub(crate) fn routes(handle: &Weak<Agent>) -> Vec<Route> {
    vec![
        bind_method(ops::Exec, handle, Agent::handle_exec),
        bind_method(ops::OpenConsole, handle, Agent::handle_open_console),
        bind_method(ops::CopyFiles, handle, Agent::handle_copy_files),
        bind_method(ops::ForwardPort, handle, Agent::handle_forward_port),
        bind_method(ops::ExecByWebsocket, handle, Agent::handle_exec_by_websocket),
        bind_method(ops::OpenConsoleByWebsocket, handle, Agent::handle_open_console_by_websocket),
    ]
}

impl Agent {
    async fn handle_exec(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        path: ResourcePath,
        request: UpgradeRequest,
    ) -> Result<Response> {
        let (tenant, name) = api.authorize_resource(&read.caller, "machine", &path)?;
        let (upgrade, exec) = PendingUpgrade::with_body::<Exec>(request).await?;
        let slot = api.stream_slot(&read.caller)?;
        let machine = self.exec(&read, &tenant, &name, exec.validate()?).await?;
        Ok(upgrade.relay(slot, machine))
    }

    async fn handle_open_console(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        path: ResourcePath,
        mut request: UpgradeRequest,
    ) -> Result<Response> {
        let (tenant, name) = api.authorize_resource(&read.caller, "machine", &path)?;
        let upgrade = PendingUpgrade::take(&mut request)?;
        let slot = api.stream_slot(&read.caller)?;
        let machine = self.console(&read, &tenant, &name).await?;
        Ok(upgrade.relay(slot, machine))
    }

    async fn handle_copy_files(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        path: ResourcePath,
        request: UpgradeRequest,
    ) -> Result<Response> {
        let (tenant, name) = api.authorize_resource(&read.caller, "machine", &path)?;
        let (upgrade, files) = PendingUpgrade::with_body::<CopyFiles>(request).await?;
        let slot = api.stream_slot(&read.caller)?;
        let machine = self.copy(&read, &tenant, &name, files.validate()?).await?;
        Ok(upgrade.relay(slot, machine))
    }

    async fn handle_forward_port(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::ForwardPort>,
        path: ResourcePath,
        mut request: UpgradeRequest,
    ) -> Result<Response> {
        let (tenant, name) = api.authorize_resource(&read.caller, "machine", &path)?;
        let upgrade = PendingUpgrade::take(&mut request)?;
        let port = params.get::<u16>(ops::ForwardPortQuery::PORT, "1 to 65535")?.filter(|port| *port > 0);
        let port = port.ok_or_else(|| Failure::invalid("port", "absent", "1 to 65535"))?;
        let slot = api.stream_slot(&read.caller)?;
        let machine = self.connect(&read, &tenant, &name, port).await?;
        Ok(upgrade.forward(slot, machine))
    }

    async fn handle_exec_by_websocket(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::ExecByWebsocket>,
        path: ResourcePath,
        mut request: UpgradeRequest,
    ) -> Result<Response> {
        let (tenant, name) = api.authorize_resource(&read.caller, "machine", &path)?;
        let size = |key, default| params.get::<u16>(key, "0 to 65535").map(|size| size.unwrap_or(default));
        let exec = Exec {
            argv: vec![
                params.get(ops::ExecByWebsocketQuery::PROGRAM, "a command")?.unwrap_or_else(|| "/bin/sh".to_owned()),
            ],
            stdin: true,
            env: [("TERM".to_owned(), "xterm-256color".to_owned())].into(),
            terminal: Some(Window {
                rows: size(ops::ExecByWebsocketQuery::ROWS, 24)?,
                columns: size(ops::ExecByWebsocketQuery::COLUMNS, 80)?,
            }),
            ..Exec::default()
        };
        let upgrade = PendingWebSocket::take(&mut request)?;
        let exec = exec.validate()?;
        let slot = api.stream_slot(&read.caller)?;
        let machine = self.exec(&read, &tenant, &name, exec).await;
        Ok(upgrade.relay(&api, &read.caller, slot, machine))
    }

    async fn handle_open_console_by_websocket(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        path: ResourcePath,
        mut request: UpgradeRequest,
    ) -> Result<Response> {
        let (tenant, name) = api.authorize_resource(&read.caller, "machine", &path)?;
        let upgrade = PendingWebSocket::take(&mut request)?;
        let slot = api.stream_slot(&read.caller)?;
        let machine = self.console(&read, &tenant, &name).await;
        Ok(upgrade.relay(&api, &read.caller, slot, machine))
    }
}
