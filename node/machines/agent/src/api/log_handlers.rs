//! Admin API handlers for the logs of a machine, and of all machines with a label.

use std::sync::{Arc, Weak};

use fabric::Code;
use futures_util::{StreamExt, stream};
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Query, Read, Result};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::freshness::note_missing_machines;
use smartnode_api_types::limits::MERGED_LOG_MACHINES_MAX;
use smartnode_api_types::ops;
use smartnode_api_types::types::LogLine;

use crate::agent::Agent;

pub(crate) fn routes(handle: &Weak<Agent>) -> Vec<Route> {
    vec![
        bind_method(ops::GetMachineLogs, handle, Agent::handle_get_machine_logs),
        bind_method(ops::GetProjectLogs, handle, Agent::handle_get_project_logs),
        bind_method(ops::GetAppLogs, handle, Agent::handle_get_app_logs),
    ]
}

impl Agent {
    async fn handle_get_machine_logs(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::GetMachineLogs>,
        path: ResourcePath,
    ) -> Result<Response> {
        let (tenant, name) = api.authorize_resource(&read.caller, "machine", &path)?;
        let slot = api.stream_slot(&read.caller)?;
        let lines = self.logs(&read, &tenant, &name, parse_log_query(&params, self.wall_ms())?).await?;
        Ok(log_response(&api, &read, lines, slot))
    }

    async fn handle_get_project_logs(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::GetProjectLogs>,
        path: ResourcePath,
    ) -> Result<Response> {
        self.logs_by_label(&api, &read, &params, &path, "project").await
    }

    async fn handle_get_app_logs(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::GetAppLogs>,
        path: ResourcePath,
    ) -> Result<Response> {
        self.logs_by_label(&api, &read, &params, &path, "app").await
    }

    /// Streams the interleaved logs of the machines whose label `key` equals the name in the path. If some of their nodes
    /// are unreachable, a header and the last line name the missing machines. If all are, the request fails.
    pub async fn logs_by_label(
        &self,
        api: &ApiState,
        read: &Read,
        params: &Params<impl ops::Accepts<ops::LogsQuery>>,
        path: &ResourcePath,
        key: &str,
    ) -> Result<Response> {
        let tenant = api.authorize_tenant(&read.caller, &path.0)?;
        let slot = api.stream_slot(&read.caller)?;
        let labels = vec![(key.to_owned(), Some(path.1.clone()))];
        let query = Query { labels, limit: MERGED_LOG_MACHINES_MAX, ..Default::default() };
        let machines = self.list_machines(read, &tenant, &query).await?;
        if machines.has_more {
            let message = format!("the {key} has more than {MERGED_LOG_MACHINES_MAX} machines");
            return Err(
                Failure::new(Code::Limit, message).hint("read the log of each machine: smartnode machine logs NAME")
            );
        }
        let (mut logs, mut missing) = (Vec::new(), Vec::new());
        for view in machines.items {
            let name = view.record.name;
            // Authorize each machine, since machines outside a service can also have its label.
            if api.check_resource(&read.caller, &tenant, "machine", &name).is_err() {
                continue;
            }
            if view.status.is_none() {
                // Otherwise the machine has not started yet, and has no log.
                if view.node.is_some_and(|node| machines.unreachable.contains(&node)) {
                    missing.push(name.to_string());
                }
                continue;
            }
            let lines = self.logs(read, &tenant, &name, parse_log_query(params, self.wall_ms())?).await?;
            let with_machine = move |line: LogLine| LogLine { machine: Some(name.to_string()), ..line };
            logs.push(lines.map(move |line| line.map(&with_machine)));
        }
        note_missing_machines(&missing);
        match missing_logs_error(&missing) {
            Some(failure) if logs.is_empty() => Err(failure),
            failure => {
                let lines = stream::select_all(logs).chain(stream::iter(failure.map(Err)));
                Ok(log_response(api, read, lines.boxed(), slot))
            }
        }
    }
}

fn missing_logs_error(machines: &[String]) -> Option<Failure> {
    let first = machines.first()?;
    // Redaction keeps a name that follows its kind, even if a node has the same name.
    let names: Vec<String> = machines.iter().map(|name| format!("machine {name}")).collect();
    let message = format!("logs are missing from unreachable nodes: {}", names.join(", "));
    Some(Failure::unreachable(message).hint(format!("smartnode machine inspect {first}")))
}
