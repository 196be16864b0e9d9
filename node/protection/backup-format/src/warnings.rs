//! Warnings about the side effects of restoring a cluster from a backup.

use std::collections::BTreeSet;

use fabric::human::count;

use crate::Backup;

/// The work that a restore does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreScope {
    /// Only the content of the cluster backup.
    Cluster,
    /// Also the volumes. The plan of such a rebuild reports those that it cannot restore.
    All { resume: bool },
}

impl Backup {
    /// Returns warnings about credentials that become valid again if the backup is restored at `now_ms`, and about data
    /// that the backup lacks.
    pub fn restore_warnings(&self, now_ms: u64, scope: RestoreScope) -> Vec<String> {
        let state = &self.state;
        let stays_paused = scope != RestoreScope::All { resume: true };
        let api_tokens = state.api_tokens.values().filter(|token| token.expires_ms > now_ms).count();
        let join_tokens = state.tokens.values().filter(|token| token.expires_ms > now_ms);
        let join_tokens = join_tokens.filter(|token| token.admitted.len() < token.max_uses as usize).count();
        let mut warnings = Vec::new();
        for (number, kind, command) in [
            (api_tokens, "API token", "token list --api"),
            (join_tokens, "join token", "token list"),
            (state.members.len(), "member", "member list"),
        ] {
            if number > 0 {
                warnings.push(format!(
                    "restoring reactivates {}, even if revoked since the backup; review with: smartnode {command}",
                    count(number, kind)
                ));
            }
        }
        if state.is_level_held() {
            warnings.push(
                "restoring releases the held feature level; to stay on an older version, restore with that version"
                    .into(),
            );
        }
        let links = state.site_links().filter(|(_, link)| link.cluster.is_some()).count();
        if links > 0 && stays_paused {
            warnings.push(format!(
                "restoring pauses {}; unless this is a drill, resume with: smartnode site resume",
                count(links, "site link")
            ));
        }
        let sources = state.git_source_names().count();
        if sources > 0 {
            warnings.push(format!(
                "restoring pauses {}; unless this is a drill, resume each with: smartnode service start git-NAME",
                count(sources, "git source")
            ));
        }
        if scope == RestoreScope::Cluster {
            warnings.extend(self.volume_warnings());
        }
        let schedules = state.volumes.values().filter(|volume| volume.backup.is_some() && !volume.deleted).count()
            + usize::from(state.settings.extension.backup.is_some())
            + state.named_targets().len();
        if schedules > 0 && stays_paused {
            warnings.push(format!(
                "restoring pauses {}; unless this is a drill, resume with: smartnode backup --resume",
                count(schedules, "backup schedule")
            ));
        }
        warnings.push(
            "restoring does not recover machine disks, or changes made after the backup, including credits and \
             metered usage"
                .to_owned(),
        );
        warnings
    }

    fn volume_warnings(&self) -> Vec<String> {
        let (state, mut warnings) = (&self.state, Vec::new());
        let standbys: BTreeSet<_> =
            state.volumes.values().filter_map(|it| Some((&it.tenant, state.standby_of(it)?))).collect();
        for (tenant, (name, site)) in standbys {
            warnings.push(format!(
                "{tenant}/{name} has a standby, which is probably newer than any volume backup; unless this is a \
                 drill, promote it: smartnode standby promote {name} --force --site {site} --tenant {tenant}"
            ));
        }
        // The primaries rebuild the volumes of standbys.
        let own = state.volumes.values().filter(|volume| !volume.options.is_standby());
        let volumes = own.filter(|volume| !state.nodes_with_good_copy(volume).is_empty()).count();
        if volumes > 0 {
            warnings.push(format!(
                "the backup does not include the data of {}; restore it separately: smartnode volume restore",
                count(volumes, "volume")
            ));
        }
        warnings
    }
}
