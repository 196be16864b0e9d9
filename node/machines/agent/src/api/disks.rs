//! Admin API for listing, restoring and deleting the quarantined disks of all nodes.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fabric::limits::CALL_TIMEOUT;
use fabric::model::{Desired, MachineRecord, Name};
use fabric::{Code, NodeId, Rpc, wire};
use futures_util::future::join_all;
use raft_store::command::Command;
use smartnode_api::handler::*;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{Disk, Machine};
use smartnode_cluster::{BeginOutcome, IdempotentRequest, liveness};
use smartnode_runtime::QuarantinedDisk;

use super::orphans::Orphan;
use crate::agent::Agent;
use crate::disks::{self, DELETE, DeleteRequestV1, DisksV1, LIST_DISKS};
use crate::garbage_collection::driver::QUARANTINE;

/// Timeout for listing a node's disks.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// A quarantined disk, and the node that has it.
struct DiskOnNode {
    node: NodeId,
    disk: QuarantinedDisk,
}

impl Agent {
    /// The quarantined disks on live nodes that the caller may see, and the names of nodes that did not respond.
    async fn find_disks(&self, caller: &Caller) -> (Vec<DiskOnNode>, Vec<Name>) {
        let nodes: Vec<(NodeId, Name)> =
            self.cluster.ledger().read(|state| state.nodes.values().map(|node| (node.id, node.name.clone())).collect());
        let calls = nodes.into_iter().map(|(node, name)| async move { (node, name, self.query_disks(node).await) });
        let (mut found, mut unreachable) = (Vec::new(), Vec::new());
        for (node, name, response) in join_all(calls).await {
            match response {
                Some(disks) => found.extend(disks.into_iter().map(|disk| DiskOnNode { node, disk })),
                None => unreachable.push(name),
            }
        }
        // A tenant created after the disk was quarantined is not its owner, even if it has the same name.
        let existed_at = |tenant: &Name, at_ms: u64| {
            self.cluster.ledger().read(|state| state.tenants.get(tenant).is_some_and(|it| it.created_ms <= at_ms))
        };
        found.retain(|found| match (&caller.rights, self.tenant_of(&found.disk)) {
            (Rights::Operator, _) => true,
            (Rights::Tenant(root), Some(tenant)) => {
                self.requests.is_within_tenant(&tenant, root) && existed_at(&tenant, found.disk.since_ms)
            }
            _ => false,
        });
        if caller.rights != Rights::Operator {
            let orphans = found.iter().filter_map(|DiskOnNode { node, disk }| {
                let exists = self.cluster.ledger().read(|state| state.machines.get(&disk.machine).is_some());
                Some(Orphan { node: *node, id: disk.id.clone(), tenant: self.tenant_of(disk).filter(|_| !exists)? })
            });
            let orphans = orphans.collect();
            let foreign = self.foreign_orphans(orphans).await;
            found.retain(|found| !foreign.contains(&found.disk.id));
        }
        (found, unreachable)
    }

    pub(crate) async fn query_disks(&self, node: NodeId) -> Option<Vec<QuarantinedDisk>> {
        if node == self.cluster.me() {
            return self.runtime.quarantined_disks().await.ok();
        }
        // Querying a dead node would only wait for the timeout.
        if liveness(&self.cluster, node).0 == Liveness::Down {
            return None;
        }
        let response = self.cluster.transport().call(node, LIST_DISKS, Vec::new(), RPC_TIMEOUT).await.ok()?;
        Some(wire::decode::<DisksV1>(&response).ok()?.disks)
    }

    /// The disk's tenant, from the machine configuration saved with the disk (its launch record). Falls back to the
    /// ledger if that record is damaged.
    fn tenant_of(&self, disk: &QuarantinedDisk) -> Option<Name> {
        let launched = disk.launch.as_ref().map(|(tenant, ..)| tenant.clone());
        launched.or_else(|| self.cluster.ledger().read(|state| Some(state.machines.get(&disk.machine)?.tenant.clone())))
    }

    fn disk_view(&self, DiskOnNode { node, disk }: &DiskOnNode) -> Disk {
        let current_name = self.cluster.ledger().read(|state| Some(state.machines.get(&disk.machine)?.name.clone()));
        let exists = current_name.is_some();
        let name = current_name.or_else(|| disk.launch.as_ref().map(|(_, name, _)| name.clone()));
        Disk {
            id: disk.id.clone(),
            machine: name.map_or_else(|| disk.machine.to_string(), |name| name.to_string()),
            machine_id: disk.machine.to_string(),
            exists,
            tenant: self.tenant_of(disk).map(|tenant| tenant.to_string()),
            image: disk.launch.as_ref().map(|(.., image)| image.to_string()),
            node: self.cluster.node_name(*node).into(),
            size_bytes: disk.bytes,
            since_ms: self.cluster.ledger().time_of(disk.since_ms),
            until_ms: self.cluster.ledger().time_of(disk.since_ms) + QUARANTINE.as_millis() as u64,
        }
    }

    async fn find_disk(&self, caller: &Caller, id: &str) -> Result<DiskOnNode> {
        let (found, unreachable) = self.find_disks(caller).await;
        if let Some(found) = found.into_iter().find(|found| found.disk.id == id) {
            return Ok(found);
        }
        let unreachable: Vec<&str> = unreachable.iter().map(Name::as_str).collect();
        Err(Failure::not_found("disk", id).hint(match unreachable.is_empty() {
            true => "smartnode disk list".to_owned(),
            false => format!(
                "the disk may be on an unreachable node ({}); check with `smartnode disk list`",
                unreachable.join(", ")
            ),
        }))
    }

    /// The machine to restore a disk to: its original machine, or another of the same tenant.
    fn restore_target(&self, disk: &QuarantinedDisk, to: Option<&Name>) -> Result<MachineRecord> {
        let tenant = self.tenant_of(disk);
        let found = self.cluster.ledger().read(|state| match to {
            None => state.machines.get(&disk.machine).cloned(),
            Some(name) => state.machine_by_name(tenant.as_ref()?, name).cloned(),
        });
        match (found, to, &disk.launch) {
            (Some(record), ..) if record.desired == Desired::Deleted => {
                Err(Failure::new(Code::Deleted, format!("machine {} is being deleted", record.name)))
            }
            (Some(record), ..) if record.spec.options.root_disk().is_some() => {
                let message = format!("cannot replace the disk of machine {}: the disk is a volume", record.name);
                Err(Failure::new(Code::InUse, message)
                    .hint("pass --to NAME to restore the disk to a machine that was created without --copies"))
            }
            (Some(record), ..) => Ok(record),
            (None, Some(name), _) => Err(Failure::not_found("machine", name)),
            (None, None, Some((tenant, name, image))) => {
                let restore = format!("smartnode disk restore {} --to {name}", disk.id);
                let is_recreated = self.cluster.ledger().read(|state| state.machine_by_name(tenant, name).is_some());
                Err(Failure::new(Code::NotFound, format!("this disk belonged to machine {name}, which was deleted"))
                    .hint(match is_recreated {
                        true => format!("restore the disk to the new machine {name} with `{restore}`"),
                        false => format!(
                            "recreate machine {name} from image {image}, then run `{restore}`; for a replica, pass \
                             one of the service's current machines to --to"
                        ),
                    }))
            }
            (None, None, None) => {
                let message = "the disk's machine was deleted, and its saved configuration (launch record) is damaged";
                Err(Failure::new(Code::NotFound, message)
                    .hint("copy the files from quarantine/ in the node's data directory"))
            }
        }
    }
}

impl Agent {
    /// Lists the quarantined disks that the caller may see, sorted by tenant and machine. Supports the query's `after`
    /// and `limit`.
    pub async fn list_disks(&self, read: &Read, query: &Query, tenant: Option<&Name>) -> Result<Page<Disk>> {
        self.requests.prepare_read(read).await?;
        let (found, unreachable) = self.find_disks(&read.caller).await;
        let matches_tenant = |disk: &Disk| tenant.is_none_or(|tenant| disk.tenant.as_deref() == Some(tenant.as_str()));
        let disks = found.iter().map(|found| self.disk_view(found)).filter(matches_tenant);
        let sorted: BTreeMap<String, Disk> = disks.map(|disk| (disk.sort_key(), disk)).collect();
        Ok(Page { unreachable, ..self.requests.paginate(query, sorted.into_iter()) })
    }

    /// Restores a disk to its machine or to another machine of the same tenant.
    pub async fn restore_disk(&self, write: &Write, id: &str, to: Option<&Name>) -> Result<OperationView> {
        let args = [id, to.map_or("", Name::as_str)];
        let request = write.idempotency.map(|key| IdempotentRequest::new(&write.caller.subject, key, &args));
        // Return the original operation for a retried request. Looking up the disk would fail, because the restore has
        // taken it out of quarantine.
        let previous = self.requests.operations().find_by_request(request)?;
        if let Some(view) = previous.filter(|view| view.state != OperationState::Failed) {
            return Ok(view);
        }
        let DiskOnNode { node, disk } = self.find_disk(&write.caller, id).await?;
        self.requests.throttle_write(&write.caller).await?;
        let (record, actor) = (self.restore_target(&disk, to)?, self.requests.actor(&write.caller)?);
        let (agent, tenant, name) = (self.shared(), record.tenant.clone(), record.name.clone());
        self.requests.spawn_operation(
            (write, request),
            ("restore", Some(&tenant), name.as_str()),
            move |progress| async move {
                let restored = disks::restore(&agent, actor, &record, (node, disk.id), &progress).await;
                progress.finish(restored);
            },
        )
    }

    pub async fn delete_disk(&self, write: &Write, id: &str) -> Result<()> {
        let request = write.idempotency.filter(|_| !write.dry_run);
        let request = request.map(|key| IdempotentRequest::new(&write.caller.subject, key, &["delete", id]));
        if self.requests.operations().find_by_request(request)?.is_some() {
            return Ok(());
        }
        let found = self.find_disk(&write.caller, id).await?;
        if write.dry_run {
            return Ok(());
        }
        let tenant = self.tenant_of(&found.disk);
        let DiskOnNode { node, disk } = found;
        if node == self.cluster.me() {
            self.runtime.delete_disk(&disk.id).await?;
        } else {
            let body = wire::encode(&DeleteRequestV1 { disk: disk.id });
            self.cluster.call(node, DELETE, body, CALL_TIMEOUT).await?;
        }
        // Record the deletion as an operation, so that a retried request succeeds although the disk is gone. Ignore a
        // full operation registry, since the disk is already deleted.
        if request.is_some()
            && let Ok(BeginOutcome::New(progress)) =
                self.requests.operations().begin_once(request, "delete", tenant, id)
        {
            progress.succeed();
        }
        Ok(())
    }
}

pub(crate) fn routes(handle: &Weak<Agent>) -> Vec<Route> {
    vec![bind_method(ops::AbandonDisk, handle, Agent::abandon_disk)]
}

impl Agent {
    async fn abandon_disk(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
    ) -> Result<WithEtag<Machine>> {
        let (tenant, name) = &api.authorize_resource(&write.caller, "machine", &path)?;
        let record = self.requests.machine_record(tenant, name)?;
        let command = Command::UseDisk { machine: record.id, restore: false, expected_revision: write.if_revision };
        let outcome = self.requests.write(&write, command).await?;
        let view = self.view_after_write(&outcome, record).await;
        Ok(WithEtag::ok(view.record.revision, view.into()))
    }
}
