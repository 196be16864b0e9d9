//! Lists and restarts the machines that were started before 0.6. Their supervisors outlive every upgrade of the daemon,
//! and lack its later protections.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::model::{ONE_SHOT_LABEL, SERVICE_LABEL};
use smartnode_api_types::ops;
use smartnode_api_types::types::{Machine, MachineState, MachineStatus, Node, Status};
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::time::{Instant, sleep};

use super::feature_level::level_of;
use crate::lists::list_all;
use crate::session::Session;

/// Nodes report the versions of their supervisors from the release of this feature level on.
const REPORTING_RELEASE: u32 = 7;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

fn reports_supervisors(version: &str) -> bool {
    level_of(version).is_some_and(|release| release >= REPORTING_RELEASE)
}

/// `node_version` is that of the machine's node.
fn is_old(status: &MachineStatus, node_version: &str) -> bool {
    reports_supervisors(node_version) && status.state == MachineState::Running && status.supervisor_version.is_none()
}

/// Whether the upgrade to the node's version is held.
pub(super) fn awaits_finalization(status: &Status) -> bool {
    let is_behind = level_of(&status.version) > Some(status.feature_level);
    is_behind && (status.feature_level_held == Some(true) || !status.upgrade_impacts.is_empty())
}

/// The old machines on the `named` nodes. Omits jobs and one-shot services, which end by themselves and must not run
/// twice.
pub(super) async fn find(session: &mut Session, status: &Status, named: &[&str]) -> Result<Vec<Machine>> {
    if !reports_supervisors(&status.version) {
        return Ok(Vec::new());
    }
    let nodes: Vec<Node> = list_all(session, ops::ListNodes::at().full_page()).await?.items;
    let node_version = |machine: &Machine| {
        let owner = machine.placement.as_ref()?.node.as_str();
        let node = nodes.iter().find(|node| node.name == owner && named.contains(&owner))?;
        Some(node.gossip.as_ref()?.version.clone())
    };
    let mut found = Vec::new();
    for tenant in list_all(session, ops::ListTenants::at().full_page()).await?.items {
        let mut machines = list_all(session, ops::ListMachines::at(&tenant.name).full_page()).await?.items;
        machines.retain(|machine| node_version(machine).is_some_and(|version| is_old(&machine.status, &version)));
        if machines.is_empty() {
            continue;
        }
        let services = list_all(session, ops::ListServices::at(&tenant.name).full_page()).await?.items;
        let jobs: BTreeSet<String> =
            services.into_iter().filter(|service| service.spec.job.is_some()).map(|job| job.name).collect();
        for machine in machines {
            let labels = &machine.spec.labels;
            let is_job = labels.get(SERVICE_LABEL).is_some_and(|service| jobs.contains(service));
            if !is_job && !labels.contains_key(ONE_SHOT_LABEL) {
                found.push(machine);
            }
        }
    }
    Ok(found)
}

pub(super) fn print(session: &Session, machines: &[Machine]) {
    if machines.is_empty() {
        return;
    }
    session.info(
        "these machines were started before 0.6, so they lack AppArmor, their `sync` flushes the whole host, and \
         their clients may appear as 127.0.0.1:",
    );
    for machine in machines {
        session.info(&format!("  {}/{}", machine.tenant, machine.name));
    }
    session.info("hint: once the upgrade is final, restart them with `smartnode node upgrade --restart-old-machines`");
}

/// Restarts a machine in place, which keeps its disk, and waits until it is ready.
pub(super) async fn restart(session: &mut Session, machine: &Machine, timeout: Duration) -> Result<()> {
    let Machine { tenant, name, .. } = machine;
    session.info(&format!("restarting {tenant}/{name}"));
    session.client.call_only(ops::RestartMachine::at(tenant, name)).await?;
    let deadline = Instant::now() + timeout;
    loop {
        let status = session.client.call(ops::GetMachine::at(tenant, name)).await?.item.status;
        if status.state == MachineState::Running && status.supervisor_version.is_some() && status.ready != Some(false) {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let message = format!("timed out waiting for machine {tenant}/{name} to restart");
            let hint = format!("later machines were not restarted; smartnode --tenant {tenant} machine inspect {name}");
            return Err(CliError::new(Exit::Timeout, message).hint(hint));
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn status(state: &str, supervisor_version: Option<&str>) -> MachineStatus {
        let status = json!({
            "state": state, "restarts": 0, "cpu_micros": 0, "memory_bytes": 0, "memory_floor": "guaranteed",
            "supervisor_version": supervisor_version,
        });
        serde_json::from_value(status).unwrap()
    }

    #[test]
    fn running_machine_is_old_if_a_current_node_reports_no_supervisor_version() {
        assert!(is_old(&status("running", None), "0.7.0"));
        assert!(!is_old(&status("running", Some("0.6")), "0.7.0"));
        assert!(!is_old(&status("stopped", None), "0.7.0"));
        assert!(!is_old(&status("running", None), "0.6.0"), "that node reports no versions");
    }
}
