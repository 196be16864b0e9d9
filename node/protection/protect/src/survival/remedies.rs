//! The command that closes each kind of gap.
//!
//! A project is changed in its compose file, since a later `up` would undo a direct change. The reason then names the
//! edit, and the command applies it.

use std::collections::BTreeMap;

use fabric::model::{MachineRecord, Name, VOLUME_COPIES_MAX, VolumeMount, VolumeRecord};
use raft_store::policies::units::UnitKind;
use smartnode_api_types::types::FailureImpact;
use smartnode_scheduler::{FailoverForecast, Obstacle, Outage};
use smartnode_text::shell_quote;

use super::facts::UnitFacts;
use super::findings::Finding;
use super::violations::Shortage;

pub(super) const ADD_NODE: &str = "smartnode token create";
const BUCKET_FLAGS: &str = "--to s3://BUCKET/PREFIX --key KEY_FILE";

/// Whether a command starts outside the unit's tenant.
pub(super) fn is_for_operators(command: &str) -> bool {
    !command.starts_with("smartnode --tenant ")
}

/// Names the machine in the reason, unless it is the subject.
pub(super) fn about_machine(finding: Finding, machine: &Name, state: &str) -> Finding {
    about(finding, &format!("machine {machine}"), state)
}

fn about(finding: Finding, resource: &str, state: &str) -> Finding {
    match finding.subject == resource {
        true => finding.because(state),
        false => finding.because(format!("{resource} {state}")),
    }
}

/// Adds reasons and commands to the findings of one unit and outage.
pub(super) struct Remedies<'a> {
    facts: &'a UnitFacts<'a>,
    outage: &'a Outage,
}

impl<'a> Remedies<'a> {
    pub(super) fn new(facts: &'a UnitFacts<'a>, outage: &'a Outage) -> Self {
        Remedies { facts, outage }
    }

    /// For a gap that closes by itself.
    pub(super) fn wait(&self) -> String {
        self.facts.command(&format!("protect status {} --check --wait", self.facts.unit))
    }

    fn is_project(&self) -> bool {
        self.facts.unit.kind == UnitKind::Project
    }

    fn edit_file(&self, finding: Finding, code: &'static str, edit: &str) -> Finding {
        let up = self.facts.command(&format!("up -p {}", self.facts.unit.name));
        finding.noting(&format!("{edit} in the compose file")).closed_by(code, up)
    }

    /// Changes the declaration. `up` restores the keys of `x-protect`, so a key that is declared may need an edit.
    fn declare(&self, finding: Finding, code: &'static str, flags: &str, is_declared: bool) -> Finding {
        let finding = match self.is_project() && is_declared {
            true => finding.noting("if the compose file has x-protect, change it there too"),
            false => finding,
        };
        finding.closed_by(code, self.facts.command(&format!("protect set {} {flags}", self.facts.unit)))
    }

    /// The kind and name of a machine's service, or of the machine itself.
    fn workload(&self, machine: &Name) -> (&'static str, Name) {
        let record = self.facts.state().machine_by_name(&self.facts.unit.tenant, machine);
        let (kind, name) = record.map_or(("machine", machine), |record| self.facts.workload_of(record));
        (kind, name.clone())
    }

    /// Resets a field of a machine with `flag`, or that of its service, which has no such flags.
    fn reset(&self, machine: &Name, flag: &str, field: &str) -> String {
        let (kind, name) = self.workload(machine);
        let change = if kind == "machine" { flag.to_owned() } else { format!("--set {field}=null") };
        self.facts.command(&format!("{kind} update {name} {change}"))
    }

    pub(super) fn add_voters(finding: Finding, count: usize) -> Finding {
        finding.closed_by("quorum", if count > 1 { format!("{ADD_NODE} --uses {count}") } else { ADD_NODE.to_owned() })
    }

    pub(super) fn scale_out(&self, finding: Finding, service: &Name) -> Finding {
        let command = match self.facts.unit.kind {
            UnitKind::Project => return self.edit_file(finding, "one-replica", "set deploy.replicas to 2"),
            UnitKind::App => format!("app deploy APP_DIRECTORY --name {} --instances 2", self.facts.unit.name),
            UnitKind::Service | UnitKind::Machine => format!("service scale {service}=2"),
        };
        finding.closed_by("one-replica", self.facts.command(&command))
    }

    pub(super) fn restart_on_loss(&self, finding: Finding, machine: &Name) -> Finding {
        finding.closed_by("waits-for-disk", self.reset(machine, "--on-loss restart", "on_loss"))
    }

    /// For a machine that has no node now.
    pub(super) fn schedule(&self, finding: Finding, machine: &MachineRecord) -> Finding {
        let Some(obstacle) = self.facts.cluster.forecast.wait_cause(machine) else {
            return finding.because("is not scheduled yet").closed_by("unscheduled", self.wait());
        };
        let finding = self.remove(finding, obstacle);
        let reason = format!("cannot be scheduled: {}", finding.reason);
        finding.because(reason)
    }

    pub(super) fn remove(&self, finding: Finding, obstacle: Obstacle) -> Finding {
        let (facts, state) = (self.facts, self.facts.state());
        let because = |reason: &str| finding.clone().because(reason);
        let of_volume = |name: &Name, remedy: fn(&Self, Finding, &VolumeRecord) -> Finding| {
            let volume = state.volume_by_name(&facts.unit.tenant, name);
            volume.map_or_else(|| finding.clone(), |volume| remedy(self, finding.clone(), volume))
        };
        match obstacle {
            Obstacle::Pinned(machine) => self.unpin(finding.clone(), &machine),
            Obstacle::WaitsForDisk(machine) => {
                self.restart_on_loss(about_machine(finding.clone(), &machine, "waits for its disk"), &machine)
            }
            Obstacle::HostDirectory(name) => of_volume(&name, Self::host_directory),
            Obstacle::NoCopy(name) => of_volume(&name, Self::missing_copy),
            Obstacle::MaxLoss(name) => of_volume(&name, Self::beyond_max_loss),
            Obstacle::NoLease(machine) => {
                because(&format!("machine {machine} still runs without a lease")).closed_by("no-lease", self.wait())
            }
            Obstacle::NoNode => because("no remaining node can take over").closed_by("no-node", ADD_NODE),
            Obstacle::Cordoned(node) => because("the node that could take over is cordoned or draining")
                .closed_by("no-node", format!("smartnode node uncordon {}", state.name_of(node))),
            Obstacle::Unapproved(node) => because("no remaining node has an approved value for its constraints")
                .closed_by("constraints", format!("smartnode node update {} --approve", state.name_of(node))),
            Obstacle::Constraints(machine) => self.lift_constraints(finding.clone(), &machine),
            Obstacle::Architecture(image) => because(&format!("image {image} has no variant for the remaining nodes"))
                .closed_by("architecture", facts.command(&format!("image add-variant {image} OTHER_IMAGE"))),
            Obstacle::Lan => {
                because("no remaining node is on the LAN of its network; add one there").closed_by("no-node", ADD_NODE)
            }
            Obstacle::Hypervisor => because("no remaining node can run this virtual machine; add one that can")
                .closed_by("no-node", ADD_NODE),
            Obstacle::Capacity => because("the remaining nodes may lack capacity for all displaced machines")
                .closed_by("capacity", ADD_NODE),
            Obstacle::Image(image) => because("no remaining node has its image")
                .closed_by("image", facts.command(&format!("image prefetch {image} --wait"))),
            Obstacle::Refused => because("cannot fail over during a move").closed_by("moving", self.wait()),
        }
    }

    /// Whether the compose file defines a machine. It may instead be another unit's, and only share a volume.
    fn is_in_file(&self, machine: &Name) -> bool {
        self.is_project() && self.facts.members.machines.iter().any(|it| it.name == *machine)
    }

    fn unpin(&self, finding: Finding, machine: &Name) -> Finding {
        let finding = about_machine(finding, machine, "is pinned to its node");
        match self.is_in_file(machine) {
            true => self.edit_file(finding, "pinned", "remove its node.hostname constraint"),
            false => finding.closed_by("pinned", self.reset(machine, "--node none", "node")),
        }
    }

    fn lift_constraints(&self, finding: Finding, machine: &Name) -> Finding {
        let (kind, name) = self.workload(machine);
        let finding = finding.because(format!("no remaining node meets the constraints of {name}"));
        match self.is_in_file(machine) {
            true => self.edit_file(finding, "constraints", "remove its deploy.placement.constraints"),
            false => {
                finding.closed_by("constraints", self.facts.command(&format!("{kind} update {name} --constraint none")))
            }
        }
    }

    /// Copies the files to a new volume while all of their users are stopped, and mounts that in their place.
    pub(super) fn host_directory(&self, finding: Finding, volume: &VolumeRecord) -> Finding {
        let (facts, state, old) = (self.facts, self.facts.state(), &volume.name);
        let finding = finding.because(format!("volume {old} is a directory of one host"));
        let users: BTreeMap<_, &MachineRecord> =
            state.users_of(volume).into_iter().map(|user| (facts.workload_of(user), user)).collect();
        let Some(image) = users.values().next().map(|user| &user.spec.image) else { return finding };
        let new = format!("{:.50}-{:.6}", old.as_str(), volume.id.to_string());
        let mut steps = vec![format!("volume create {new} --copies 1")];
        steps.extend(users.keys().map(|(kind, name)| format!("{kind} stop {name} --wait")));
        // Only `run --like` waits for a command and returns its exit code, and it needs a service.
        let copy = |like: &str| {
            format!("run --like {like} --user 0 --entrypoint '' -v {old}:/from:ro -v {new}:/to -- cp -a /from/. /to")
        };
        match users.keys().find(|(kind, _)| *kind == "service") {
            Some((_, service)) => steps.push(copy(service.as_str())),
            None => steps.extend([
                format!("service create {new} --image {image} --replicas 0 -- cp"),
                copy(&new),
                format!("service delete {new} --yes"),
            ]),
        }
        for ((kind, name), user) in &users {
            let mounts = user.spec.options.mounts().filter(|mount| mount.source == old.as_str());
            let flag = |mount: VolumeMount| {
                format!(" -v {}", shell_quote(&VolumeMount { source: new.clone(), ..mount }.to_string()))
            };
            steps.push(format!("{kind} update {name}{}", mounts.map(flag).collect::<String>()));
        }
        steps.extend(users.keys().map(|(kind, name)| format!("{kind} start {name}")));
        let finding = match self.is_project() {
            true => finding.noting(&format!("after the command, name the volume {new} in the compose file")),
            false => finding,
        };
        let commands: Vec<String> = steps.iter().map(|step| facts.command(step)).collect();
        finding.closed_by("host-directory", commands.join(" && "))
    }

    /// The command for a quota that prevents another copy.
    fn raise_quota(&self, volume: &VolumeRecord) -> Option<String> {
        let state = self.facts.state();
        let own = state.tenants.get(&volume.tenant);
        std::iter::successors(own, |tenant| state.tenants.get(tenant.parent.as_ref()?)).find_map(|tenant| {
            let needed = state.usage(&tenant.name).volume_bytes.saturating_add(volume.size_bytes);
            let raise = || format!("smartnode tenant update {} --volumes {}MiB", tenant.name, needed.div_ceil(1 << 20));
            (needed > tenant.quota.later.volume_bytes?).then(raise)
        })
    }

    /// For a volume that can fail over, but has fewer copies than its declaration.
    pub(super) fn add_copies(&self, Shortage { volume, promised, text }: Shortage<'_>) -> Finding {
        let (facts, is_requested) = (self.facts, volume.desired_copies as usize >= promised);
        let finding = Finding::new(FailureImpact::Restart, facts.volume_subject(volume), text);
        let nodes = facts.cluster.forecast.live_nodes().iter().filter(|node| !facts.state().is_witness(**node));
        if nodes.take(promised + 1).count() <= promised {
            return finding.noting("too few nodes are up").closed_by("no-node", ADD_NODE);
        }
        match self.raise_quota(volume).filter(|_| !is_requested) {
            Some(raise) => finding.noting("the volume quota allows no more").closed_by("quota", raise),
            None => finding.closed_by("copy-pending", self.wait()),
        }
    }

    /// For a volume that has no copy on a remaining node.
    pub(super) fn missing_copy(&self, finding: Finding, volume: &VolumeRecord) -> Finding {
        let (facts, state, name, wanted) = (self.facts, self.facts.state(), &volume.name, volume.desired_copies);
        let because = |reason: &str| about(finding.clone(), &format!("volume {name}"), reason);
        let holders = state.nodes_with_good_copy(volume);
        if holders.is_empty() {
            let restore = facts.command(&format!("protect restore {} --key KEY_FILE", facts.unit));
            return because("is on no node").closed_by("volume-lost", restore);
        }
        if holders.iter().all(|node| facts.cluster.current_outage.has_lost(*node)) {
            return because("is only on nodes that are down; run the command on one of them")
                .closed_by("volume-lost", "smartnode start");
        }
        let mut remaining = facts.cluster.forecast.live_nodes().iter().filter(|node| !self.outage.has_lost(**node));
        if !remaining.any(|node| !state.is_witness(*node)) {
            return because("has no copy, since no other node can store one").closed_by("no-node", ADD_NODE);
        }
        let wait = |copies: u32| facts.command(&format!("volume copies {name} {copies} --wait"));
        if volume.copies.len() < wanted as usize {
            return because("has no complete copy on a remaining node yet").closed_by("copy-pending", wait(wanted));
        }
        if let Some(raise) = self.raise_quota(volume) {
            return because("has no copy on a remaining node, and the volume quota allows none")
                .closed_by("quota", raise);
        }
        // A volume gets the copies of its goal within seconds.
        if state.copy_goal(facts.unit, volume).is_some_and(|goal| goal.copies > wanted) {
            return because("has no copy yet").closed_by("copy-pending", self.wait());
        }
        let finding = because(if wanted == 0 { "has no copy" } else { "has no copy on a remaining node" });
        let is_declared = state.declared_protection(facts.unit).is_some_and(|it| it.value.copies.is_some());
        self.declare(finding, "no-copy", &format!("--copies {}", VOLUME_COPIES_MAX.min(wanted + 1)), is_declared)
    }

    pub(super) fn beyond_max_loss(&self, finding: Finding, volume: &VolumeRecord) -> Finding {
        let (name, limit) = (&volume.name, volume.options.max_loss);
        if volume.options.sync.is_some() {
            let reason = format!("no remaining copy of volume {name} is in sync, so a failover would wait");
            return finding.because(reason).losing(None).closed_by("copy-pending", self.wait());
        }
        let reason = format!("a failover of volume {name} could exceed its maximum loss ({limit}), and would wait");
        let finding = finding.because(reason).losing(None);
        if FailoverForecast::allows_one_interval(volume) {
            return finding.noting("its copies are behind").closed_by("max-loss", self.wait());
        }
        if self.is_project() {
            return self.edit_file(finding, "max-loss", "raise its x-max-loss");
        }
        let widen = format!("volume copies {name} {} --max-loss default", volume.desired_copies);
        finding.closed_by("max-loss", self.facts.command(&widen))
    }

    /// A target that the unit may use, if possible one that survives the site, and whether it does.
    fn best_target(&self) -> Option<(Name, bool)> {
        let (state, directories) = (self.facts.state(), &self.facts.cluster.directories);
        let usable =
            state.named_targets().into_iter().filter(|(_, it)| state.may_use_target(&self.facts.unit.tenant, it));
        let ranked = usable.map(|(name, target)| (name, directories.hosts(&target.location, None).is_empty()));
        ranked.min_by_key(|(name, is_external)| (!is_external, self.facts.protection.backup.as_ref() != Some(name)))
    }

    fn use_target(&self, finding: Finding, code: &'static str, target: &Name) -> Finding {
        let declared = self.facts.state().declared_protection(self.facts.unit);
        let is_declared = declared.is_some_and(|it| it.value.backup.is_some() || it.value.no_backup);
        self.declare(finding, code, &format!("--backup {target}"), is_declared)
    }

    fn create_target(&self, finding: Finding, code: &'static str) -> Finding {
        let declare = self.facts.command(&format!("protect set {} --backup TARGET", self.facts.unit));
        finding.closed_by(code, format!("smartnode protect target set TARGET {BUCKET_FLAGS} && {declare}"))
    }

    /// Creates a first or a newer backup.
    pub(super) fn back_up(&self, finding: Finding) -> Finding {
        let (facts, state) = (self.facts, self.facts.state());
        let declared = facts.protection.backup.as_ref().and_then(|name| Some((name, state.named_target(name)?)));
        match declared.filter(|(_, target)| state.may_use_target(&facts.unit.tenant, target)) {
            Some((name, target)) if target.is_paused => {
                finding.closed_by("backup-pending", format!("smartnode protect target set {name} --resume"))
            }
            Some(_) => {
                finding.closed_by("backup-pending", facts.command(&format!("protect backup {} --wait", facts.unit)))
            }
            None => match self.best_target() {
                Some((target, _)) => self.use_target(finding, "no-backup", &target),
                None => self.create_target(finding, "no-backup"),
            },
        }
    }

    /// Like [`Remedies::back_up`], with a target that survives the site.
    pub(super) fn back_up_off_site(&self, finding: Finding) -> Finding {
        match self.best_target() {
            Some((_, false)) => {
                self.create_target(finding.noting("no backup target is outside the cluster"), "local-backup")
            }
            _ => self.back_up(finding),
        }
    }

    /// For backups that would be lost with the nodes.
    pub(super) fn move_backups(&self, finding: Finding) -> Finding {
        let finding =
            finding.noting("its backups are in a directory that is not mounted from a server outside the cluster");
        match self.best_target() {
            Some((target, true)) if self.facts.protection.backup.as_ref() == Some(&target) => self.back_up(finding),
            Some((target, true)) => self.use_target(finding, "local-backup", &target),
            _ => self.create_target(finding, "local-backup"),
        }
    }
}
