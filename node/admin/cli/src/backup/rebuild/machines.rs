//! Waits for the node and the machines of a rebuilt cluster.

use std::convert::Infallible;
use std::time::Duration;

use smartnode_api_types::client::Client;
use smartnode_api_types::ops;
use smartnode_api_types::types::{Desired, Machine, MachineState};
use smartnode_backup_format::rebuild::{LostDisk, Plan, Resource};
use smartnode_settings::error::{Exit, Result};
use tokio::time::{Instant, sleep};

use super::report::{Outcome, Report};
use super::steps::Missing;
use crate::lists::list_all;
use crate::progress::Progress;
use crate::session::Session;
use crate::waiting::Poller;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Added to the default timeout, since machines start only after the leases of the lost nodes have expired.
const TAKEOVER_MS: u64 = 120_000;

/// Waits until the node serves requests. An interrupted rebuild may have left it starting.
pub(super) async fn wait_for_node(mut session: Session) -> Result<Session> {
    let poller = Poller::new(&session);
    while let Err(failure) = session.client.call_text(ops::CheckReady::at()).await {
        poller.pause(&failure.refusal.message).await?;
    }
    Ok(session)
}

fn name_of(machine: &Machine) -> Resource {
    Resource { tenant: machine.tenant.clone(), name: machine.name.clone() }
}

/// Why a machine is not back yet. `None` if it is.
fn pending_reason(machine: &Machine) -> Option<String> {
    let status = &machine.status;
    match status.state {
        MachineState::Running if status.ready != Some(false) => None,
        MachineState::Running => Some("running, but not ready".to_owned()),
        MachineState::Exited if status.exit_code == Some(0) => None,
        _ => {
            let reason = machine.waiting.as_ref().or(status.reason.as_ref()).or(status.last_exit.as_ref());
            Some(reason.map_or("not running".to_owned(), String::clone))
        }
    }
}

/// The missing data that keeps a machine from starting.
fn blocked_reason(machine: &Machine, missing: &Missing) -> Option<String> {
    if missing.image_digests.contains(&machine.image_digest) {
        return Some(format!("needs image {}", machine.spec.image));
    }
    let mut folders = machine.spec.folders.iter().filter_map(|text| fabric::model::FolderMount::parse(text));
    if let Some(folder) = folders.find(|folder| missing.image_digests.contains(&folder.image.to_string())) {
        return Some(format!("needs the files of {}; `smartnode up` uploads them", folder.mount.path));
    }
    let mut names = machine.spec.volumes.iter().filter_map(|mount| mount.split(':').next());
    let is_missing =
        |name: &&str| missing.volumes.contains(&Resource { tenant: machine.tenant.clone(), name: (*name).to_owned() });
    names.find(is_missing).map(|name| format!("needs volume {name}"))
}

async fn list_machines(session: &mut Session, plan: &Plan) -> Result<Vec<Machine>> {
    let mut machines = Vec::new();
    for tenant in &plan.tenants {
        match list_all::<Machine>(session, ops::ListMachines::at(tenant).full_page()).await {
            // The operator has deleted the tenant since an earlier run.
            Err(error) if error.exit == Exit::NotFound => {}
            listed => machines.extend(listed?.items),
        }
    }
    Ok(machines)
}

/// Abandons the disks that are still expected on a lost node. The ledger accepts that only once a machine waits.
async fn abandon_disks(session: &mut Session, disks: &mut Vec<LostDisk>, machines: &[Machine], report: &mut Report) {
    for machine in machines {
        let disk = machine.placement.as_ref().map(|it| LostDisk { machine: name_of(machine), epoch: it.epoch });
        let Some(position) = disk.and_then(|disk| disks.iter().position(|lost| *lost == disk)) else { continue };
        if session.client.call_only(ops::AbandonDisk::at(&machine.tenant, &machine.name)).await.is_ok() {
            report.add("disk", &disks.remove(position).machine, Outcome::Done, "abandoned");
        }
    }
}

/// Abandons lost disks while a unit's restore waits for its machines. Never returns.
pub(super) async fn keep_abandoning(
    mut client: Client,
    disks: &[LostDisk],
    abandoned: &mut Vec<Resource>,
) -> Infallible {
    loop {
        sleep(POLL_INTERVAL).await;
        for LostDisk { machine, epoch } in disks {
            let found = client.call(ops::GetMachine::at(&machine.tenant, &machine.name)).await;
            let is_lost = found.is_ok_and(|it| it.item.placement.is_some_and(|placement| placement.epoch == *epoch));
            if is_lost
                && !abandoned.contains(machine)
                && client.call_only(ops::AbandonDisk::at(&machine.tenant, &machine.name)).await.is_ok()
            {
                abandoned.push(machine.clone());
            }
        }
    }
}

/// Waits until all machines that can start are ready. The timeout restarts whenever another one is.
pub(super) async fn wait(session: &mut Session, plan: &Plan, missing: &Missing, report: &mut Report) -> Result<()> {
    session.global.allow_for_shutdown(Some(TAKEOVER_MS));
    let progress = Progress::new(session.global.quiet);
    let mut disks = plan.lost_disks.clone();
    let (mut most_ready, mut deadline) = (0, Instant::now() + session.global.timeout);
    let machines = loop {
        let mut machines = list_machines(session, plan).await?;
        abandon_disks(session, &mut disks, &machines, report).await;
        // A machine that has failed for good is no longer desired to run, but did not come back either.
        let has_failed = |it: &Machine| it.status.state == MachineState::Exited && it.status.exit_code != Some(0);
        machines.retain(|it| it.desired == Desired::Running || (has_failed(it) && plan.running.contains(&name_of(it))));
        let ready = machines.iter().filter(|machine| pending_reason(machine).is_none()).count();
        if ready > most_ready {
            (most_ready, deadline) = (ready, Instant::now() + session.global.timeout);
        }
        let can_start = |it: &Machine| it.desired == Desired::Running && blocked_reason(it, missing).is_none();
        if !machines.iter().any(|it| can_start(it) && pending_reason(it).is_some()) || Instant::now() >= deadline {
            break machines;
        }
        progress.update(&format!("machines: {ready}/{} ready", machines.len()));
        sleep(POLL_INTERVAL).await;
    };
    for machine in &machines {
        let (outcome, detail) = match pending_reason(machine) {
            None if machine.status.state == MachineState::Exited => (Outcome::Done, "completed".to_owned()),
            None => (Outcome::Done, "running".to_owned()),
            Some(reason) => (Outcome::Missing, blocked_reason(machine, missing).unwrap_or(reason)),
        };
        report.add("machine", &name_of(machine), outcome, detail);
    }
    Ok(())
}
