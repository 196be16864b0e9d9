//! Warnings about what a move between sites leaves behind. Pure.

use raft_store::state::State;

use crate::groups::record::Group;

/// A volume's own backup schedule has credentials of this site, and so cannot follow it.
pub(crate) fn after_move(state: &State, group: &Group) -> Vec<String> {
    let volumes = state.site_volumes(group.tenant(), &group.record).into_iter();
    let scheduled = volumes.filter(|volume| volume.backup.is_some() && volume.options.is_standby());
    let warning = |name: &str| {
        format!(
            "warning: the scheduled backups of volume {name} have stopped; schedule them at the new primary: smartnode \
             volume backup {name} --every DURATION --to TARGET --site {}",
            group.site()
        )
    };
    scheduled.map(|volume| warning(volume.name.as_str())).collect()
}
