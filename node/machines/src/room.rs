//! Watches the free space on the host's disk, and carries out what [`smartnode_member::room::decide`] decides.

use std::collections::BTreeMap;

use fabric::events::{Events, Happening};
use fabric::human;
use fabric::ids::MachineId;
use fabric::model::{MachineRecord, Name};
use smartnode_member::cluster::Cluster;
use smartnode_member::host::Host;
use smartnode_member::room::{Look, Step, Taker, decide, is_full, largest, to_blame};
use smartnode_runtime::Observed;
use smartnode_settings::limits::{DISK_LOOK, DISK_MEASURE_REST};
use smartnode_storage::space::{DiskSpace, marks};
use tokio::time::Instant;

use crate::bounds;
use crate::hosting::Hosting;
use crate::volumes::kept;

/// Frees the reserve if a machine has filled the disk while no daemon ran: a starting daemon has to write to the disk,
/// and only the daemon can stop that machine.
pub fn before_start(host: &dyn Host) {
    let scarce = host.disk().is_some_and(|disk| disk.free_bytes < marks(disk.total_bytes).reserve / 2);
    if scarce && host.has_reserve() {
        let given_up = host.set_reserve(0);
        tracing::warn!(?given_up, "the disk is full: the reserve on it is given up for this start");
    }
}

fn left(disk: DiskSpace) -> String {
    format!("{} of {} are left", human::bytes(disk.free_bytes), human::bytes(disk.total_bytes))
}

/// Checks the disk until the node stops.
pub async fn run(cluster: Cluster, hosting: Hosting, events: Events) {
    let (keeper, mut rest) = (Keeper { cluster, hosting, events }, None);
    loop {
        if let Some(disk) = keeper.hosting.host.disk() {
            keeper.round(disk, &mut rest).await;
        }
        tokio::select! {
            biased;
            () = keeper.cluster.shutdown.cancelled() => return,
            () = tokio::time::sleep(DISK_LOOK) => {}
        }
    }
}

/// Keeps the disk from filling up.
struct Keeper {
    cluster: Cluster,
    hosting: Hosting,
    events: Events,
}

impl Keeper {
    /// One check. The disks of machines are not measured before `rest`.
    async fn round(&self, disk: DiskSpace, rest: &mut Option<Instant>) {
        let room = self.hosting.room.borrow().clone();
        let observed = match room.held.is_empty() {
            true => Vec::new(),
            false => self.hosting.runtime.list().await.unwrap_or_default(),
        };
        let stopping = observed.iter().any(|machine| room.held.contains(&machine.id) && machine.is_up());
        let look = Look { disk, reserve: self.hosting.host.has_reserve(), stopping };
        let step = decide(&room, &look);
        let full = is_full(&room, &look);
        // Volume contents that are kept aside are removed before any machine is stopped.
        if full && let Some(ended) = kept::end_oldest(&self.cluster, &self.hosting).await {
            tracing::warn!("{}", ended.message);
            self.events.record(ended);
            return;
        }
        if full && !room.full {
            self.tell("disk-full", format!("the disk of {} is nearly full: {}", self.cluster.name, left(disk)));
        }
        self.hosting.room.send_if_modified(|room| std::mem::replace(&mut room.full, full) != full);
        match step {
            Step::Rest => {}
            Step::Resume => {
                self.hosting.room.send_modify(|room| room.held.clear());
                self.tell("disk-room", format!("the disk of {} has room again: {}", self.cluster.name, left(disk)));
            }
            Step::Reserve | Step::Stop if rest.is_some_and(|rest| rest > Instant::now()) => {}
            Step::Reserve => {
                if !self.reserve(marks(disk.total_bytes).reserve) {
                    *rest = Some(Instant::now() + DISK_MEASURE_REST);
                }
            }
            Step::Release => drop(self.reserve(0)),
            Step::Stop => match self.to_stop(disk, look.reserve).await {
                Some(machine) => self.stop(machine, disk),
                None => {
                    *rest = Some(Instant::now() + DISK_MEASURE_REST);
                    if look.reserve {
                        self.reserve(0);
                    }
                }
            },
        }
    }

    fn tell(&self, kind: &'static str, message: String) {
        tracing::warn!("{message}");
        self.events.record(Happening { kind, subject: self.cluster.name.to_string(), message, data: vec![] });
    }

    /// Changes the size of the reserve; 0 frees it. Gives whether that succeeded.
    fn reserve(&self, bytes: u64) -> bool {
        let done = self.hosting.host.set_reserve(bytes);
        match &done {
            Ok(()) if bytes == 0 => tracing::warn!("the reserve on the disk was given up"),
            Ok(()) => tracing::debug!(bytes, "there is a reserve on the disk"),
            Err(error) => tracing::warn!(%error, "the reserve on the disk could not be changed"),
        }
        done.is_ok()
    }

    /// Bytes that volumes take on the disk, by the machines that write to them. Only those in `up` are looked at. If
    /// several write to one volume, it counts for the first.
    async fn volume_bytes(&self, up: &BTreeMap<MachineId, u64>) -> BTreeMap<MachineId, u64> {
        let held = self.hosting.volumes.held().await.unwrap_or_default();
        let mut written: BTreeMap<MachineId, u64> = BTreeMap::new();
        self.cluster.ledger.read(|state| {
            for volume in state.volumes_on(self.cluster.me) {
                let writes = |user: &&MachineRecord| {
                    up.contains_key(&user.id) && user.spec.options.writes_to(Some(&volume.name))
                };
                let Some(writer) = state.users_of(volume).into_iter().find(writes) else { continue };
                *written.entry(writer.id).or_default() += held.get(&volume.id).map_or(0, |held| held.bytes);
            }
        });
        written
    }

    /// What each tenant at the top of a tree has here; `machines` are those that run, with their bytes.
    fn takers(&self, machines: &BTreeMap<MachineId, u64>) -> Vec<Taker> {
        let (ledger, held) = (&self.cluster.ledger, self.hosting.images.held());
        let mut owned: Vec<(Name, Option<MachineId>, u64)> = Vec::new();
        ledger.read(|state| {
            let tenant = |id: &MachineId| state.machines.get(id).map(|record| record.tenant.clone());
            owned.extend(machines.iter().filter_map(|(id, bytes)| Some((tenant(id)?, Some(*id), *bytes))));
            let here = state.images.values().filter(|image| held.contains(&image.digest));
            let once: BTreeMap<_, _> = here.map(|image| ((&image.tenant, image.digest), image.size_bytes)).collect();
            owned.extend(once.into_iter().map(|((tenant, _), bytes)| (tenant.clone(), None, bytes)));
        });
        let mut takers: BTreeMap<Name, Taker> = BTreeMap::new();
        for (tenant, machine, bytes) in owned {
            let (top, share) = ledger.bounds_of(&tenant).map_or((tenant, None), |it| (it.top, it.node_disk_bytes));
            let taker = takers.entry(top).or_default();
            taker.share_bytes = taker.share_bytes.or(share);
            match machine {
                Some(machine) => _ = taker.machines.insert(machine, bytes),
                None => taker.image_bytes = taker.image_bytes.saturating_add(bytes),
            }
        }
        takers.into_values().collect()
    }

    /// The running machine to stop. A tenant above its share loses its largest one. Else it is the machine of the largest tenant
    /// whose disk takes most, or if no disk is large enough to matter, whose volumes do. While there `is_reserve`, nobody pays
    /// for a tenant that runs nothing here.
    async fn to_stop(&self, disk: DiskSpace, is_reserve: bool) -> Option<MachineId> {
        let observed = self.hosting.runtime.list().await.ok()?;
        let mut layers = BTreeMap::new();
        for machine in observed.iter().filter(|machine| machine.is_up()).map(|machine: &Observed| machine.id) {
            match self.hosting.runtime.layer_bytes(machine).await {
                Ok(bytes) => drop(layers.insert(machine, bytes)),
                Err(error) => {
                    tracing::warn!(error = &error as &dyn std::error::Error, "cannot tell what a machine's disk takes")
                }
            }
        }
        let volumes = self.volume_bytes(&layers).await;
        let both = layers.iter().map(|(id, bytes)| (*id, bytes + volumes.get(id).unwrap_or(&0))).collect();
        let mut takers = self.takers(&both);
        takers.retain(|taker| !taker.machines.is_empty() || (is_reserve && taker.is_above_share()));
        let blamed = to_blame(&takers)?;
        if blamed.is_above_share() {
            return blamed.machines.iter().max_by_key(|(id, bytes)| (**bytes, **id)).map(|(id, _)| *id);
        }
        let first = |of: &dyn Fn(&MachineId) -> bool| {
            let own = |all: &BTreeMap<MachineId, u64>| {
                all.iter().filter(|(id, _)| of(id)).map(|(id, it)| (*id, *it)).collect()
            };
            largest(&own(&layers), disk.total_bytes).or_else(|| largest(&own(&volumes), disk.total_bytes))
        };
        first(&|id| blamed.machines.contains_key(id)).or_else(|| first(&|_| true))
    }

    /// Marks the machine: the reconciler stops it.
    fn stop(&self, machine: MachineId, disk: DiskSpace) {
        self.hosting.room.send_modify(|room| {
            room.held.insert(machine);
        });
        let why = format!("its disk takes most on {}, where only {}", self.cluster.name, left(disk));
        self.events.record(Happening { kind: "machine-disk-full", ..bounds::stopped(&self.cluster, machine, &why) });
    }
}
