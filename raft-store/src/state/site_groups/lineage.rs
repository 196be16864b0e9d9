//! Tracks which checkpoints a volume with a standby descends from.
//!
//! Only a planned move continues a lineage. Any other new epoch may lack writes that the standby has.

use fabric::model::{VolumeLineage, VolumeSiteRole};

use crate::command::{Actor, Command, VolumeCommand};
use crate::state::{State, changed_records};

impl State {
    pub(super) fn new_lineage(&self, first_epoch: u64) -> VolumeLineage {
        VolumeLineage { first_epoch, since_stamp_ms: self.settings.at_ms }
    }

    pub(in crate::state) fn update_lineages(&mut self, before: &State, actor: &Actor, command: &Command) {
        let mut changed = Vec::new();
        for (old, new) in changed_records(&before.volumes, &self.volumes).filter_map(|(old, new)| old.zip(new)) {
            let (Some(from), Some(to), Some(site)) = (old.primary, new.primary, &old.options.site) else { continue };
            if from.epoch == to.epoch || site.role != VolumeSiteRole::Source {
                continue;
            }
            let is_move = match command {
                Command::Volume(command) => matches!(**command, VolumeCommand::SetPrimary { .. }),
                other => matches!(other, Command::MoveSwitch { .. }),
            };
            let is_planned = is_move && actor.node == from.node && from.settled && !from.lost && old.damage().is_none();
            let mut volume = new.clone();
            if let Some(next) = &mut volume.options.site {
                next.lineage = Some(if is_planned { site.lineage_at(from.epoch) } else { self.new_lineage(to.epoch) });
                changed.push(volume);
            }
        }
        changed.into_iter().for_each(|volume| self.put_volume(volume));
    }
}
