//! Volumes whose home or content changes while no machine uses them: they move to another node, or get content that a
//! node keeps aside.

use fabric::ids::{NodeId, VolumeId};
use fabric::model::{Beginning, Desired, MachineRecord, Role, VolumeHome, VolumeRecord, check_volume};
use fabric::rpc::Refusal;

use super::super::{State, check_revision};
use super::restore::failover_home;
use super::{good_copies, next_home, refused, space};
use crate::codes;
use crate::command::{Outcome, RestoreKept};

/// From this feature level on, hints name the service of a machine.
const SERVICES_NAMED_LEVEL: u32 = 4;

impl State {
    /// The machine that keeps a volume where it is, because it has an owner that is part of the cluster.
    pub fn held_by(&self, volume: &VolumeRecord) -> Option<&MachineRecord> {
        let is_placed =
            |user: &&MachineRecord| user.placement.is_some_and(|placement| self.nodes.contains_key(&placement.node));
        self.users_of(volume).into_iter().find(is_placed)
    }

    /// Makes another node the home of a volume that no machine uses. The present home requests this once the other node
    /// has the whole content. Other nodes may request it when they have judged the home to be dead, as in a takeover;
    /// the new home must then have a good copy.
    pub(super) fn rehome_volume(
        &mut self,
        actor: NodeId,
        (id, epoch): (VolumeId, u64),
        to: NodeId,
    ) -> Result<Outcome, Refusal> {
        self.node_of(to)?;
        let known = self.volumes.get(&id).filter(|volume| !volume.deleted);
        let Some((volume, home)) = known.and_then(|volume| Some((volume, volume.home?))) else {
            return Err(Refusal::new(codes::NOT_FOUND, format!("there is no volume {} any more", id.short())));
        };
        if home.epoch != epoch {
            let words = format!("volume {} is past epoch {epoch}", volume.name);
            return Err(refused(codes::STALE_EPOCH, &volume.name, words));
        }
        let is_voter = self.nodes.get(&actor).is_some_and(|node| node.role == Role::Voter);
        let has_all = home.node == actor && home.settled && !home.lost;
        if home.node == to || !(has_all || (is_voter && good_copies(volume, home).any(|node| node == to))) {
            let words = format!("{} has no good copy of volume {}", self.name_of(to), volume.name);
            return Err(refused(codes::IN_USE, &volume.name, words));
        }
        if has_all && self.settings.feature_level >= crate::state::eligibility::ELIGIBILITY_LEVEL {
            self.check_volume_node(&volume.tenant, to)?;
        }
        if let Some(user) = self.held_by(volume) {
            let words = format!("machine {} uses the volume {}, which goes where it goes", user.name, volume.name);
            return Err(refused(codes::IN_USE, &volume.name, words).hint(format!(
                "smartnode machine move {} --to {}",
                user.name,
                self.name_of(to)
            )));
        }
        self.check_unread(volume)?;
        let moved = VolumeRecord { home: Some(next_home(failover_home(volume), to, self.now_ms())), ..volume.clone() };
        self.put_volume(moved);
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// Gives a volume content that a node keeps aside. Creates the volume if there is none with that name.
    pub(super) fn restore_kept(&mut self, ask: &RestoreKept) -> Result<Outcome, Refusal> {
        let RestoreKept { tenant, name, node, kept, size_bytes, id, copies, every_ms, expected_revision } = ask;
        self.node_of(*node)?;
        let (begins, since_ms) = (Beginning::Volume(*kept), self.now_ms());
        let home = |epoch| VolumeHome { node: *node, epoch, begins, from: None, settled: false, lost: false, since_ms };
        let Some(volume) = self.volume_by_name(tenant, name) else {
            self.check_new(*id, (tenant, name), *copies)?;
            check_volume(*size_bytes, *copies, *every_ms)?;
            self.check_space(tenant, 0, space(*size_bytes, *copies))?;
            let key = (*id, tenant.clone(), name.clone());
            let volume = VolumeRecord::new(key, *size_bytes, (*copies, *every_ms), since_ms);
            self.put_volume(VolumeRecord { home: Some(home(1)), ..volume });
            return Ok(Outcome::Done { revision: self.revision() });
        };
        check_revision(*expected_revision, volume.revision)?;
        self.check_replaceable(volume, *node)?;
        let size_bytes = volume.size_bytes.max(*size_bytes);
        check_volume(size_bytes, volume.copies_wanted, volume.every_ms)?;
        let [before, after] = [volume.size_bytes, size_bytes].map(|bytes| space(bytes, volume.copies_wanted));
        if after > before {
            self.check_space(tenant, before, after)?;
        }
        let epoch = volume.home.map_or(0, |home| home.epoch) + 1;
        let restored = VolumeRecord {
            size_bytes,
            home: Some(home(epoch)),
            copies: self.fallback_copies(volume),
            ..volume.clone()
        };
        self.put_volume(restored);
        Ok(Outcome::Done { revision: self.revision() })
    }

    /// Checks that a volume can get other content on a node: its present content must be there, so that it can be kept
    /// aside, or there must be none.
    fn check_replaceable(&self, volume: &VolumeRecord, node: NodeId) -> Result<(), Refusal> {
        let (name, to) = (&volume.name, self.name_of(node));
        let refuse = |words: String, hint: String| Err(refused(codes::IN_USE, name, words).hint(hint));
        if volume.snapshot_of.is_some() {
            return refuse(
                format!("{name} is a snapshot, and stays as it is"),
                "restore to another name: --to NAME".into(),
            );
        }
        self.check_unread(volume)?;
        let has_none = self.good_nodes(volume).is_empty();
        let users = self.users_of(volume);
        if let Some(user) = users.iter().find(|user| user.desired == Desired::Running && !has_none) {
            return refuse(format!("machine {} uses the volume {name}", user.name), self.how_to_stop(user));
        }
        let at = self.held_by(volume).and_then(|user| Some((user, user.placement?.node)));
        if let Some((user, at)) = at.filter(|(_, at)| *at != node) {
            let words = format!("machine {}, which uses the volume {name}, is on {}", user.name, self.name_of(at));
            // A volume without content cannot be moved.
            return refuse(
                words,
                match has_none {
                    true => format!("run the command on {}", self.name_of(at)),
                    false => format!("smartnode machine move {} --to {to}", user.name),
                },
            );
        }
        match volume.home.filter(|_| !has_none) {
            Some(home) if !home.settled => {
                refuse(format!("volume {name} has not settled"), "try again in a moment".into())
            }
            Some(home) if home.node != node => {
                let words = format!("volume {name} is on {}", self.name_of(home.node));
                refuse(words, format!("smartnode volume move {name} --to {to}"))
            }
            _ => Ok(()),
        }
    }

    /// The command by which a user stops a machine from using a volume.
    pub(super) fn how_to_delete(&self, machine: &MachineRecord) -> String {
        let service =
            self.index.serving.get(&machine.id).filter(|_| self.settings.feature_level >= SERVICES_NAMED_LEVEL);
        match service {
            Some((_, service)) => {
                format!("it is of a service, which would make it again: smartnode service delete {service}")
            }
            None => format!("delete the machine first: smartnode machine delete {}", machine.name),
        }
    }

    /// The command by which a user stops a machine. A machine of a service would be made again, so the service has to
    /// be stopped.
    pub(super) fn how_to_stop(&self, machine: &MachineRecord) -> String {
        match self.index.serving.get(&machine.id) {
            Some((_, service)) => format!("stop its service first: smartnode service scale {service}=0"),
            None => format!("stop it first: smartnode machine stop {}", machine.name),
        }
    }
}
