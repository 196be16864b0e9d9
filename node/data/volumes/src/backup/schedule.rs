//! Shows and changes backup schedules. A node merges the changes, because clients cannot read the stored credentials.

use fabric::Refusal;
use fabric::model::{BackupPlan, BackupSchedule, Retention, VolumeRecord};
use raft_store::state::State;
use smartnode_api_types::types::{BackupTarget, UpdateBackupSchedule, VolumeBackups};
use smartnode_cluster::Cluster;
use smartnode_repository::ORIGINAL_LINEAGE;

use super::build_backup_plan;
use super::secrets::ScheduleSecrets;

/// The lineages that this cluster descends from, oldest first, and then its own.
pub fn backup_lineages(state: &State) -> Vec<String> {
    [ORIGINAL_LINEAGE.to_owned()].into_iter().chain(state.settings.extension.lineages.iter().cloned()).collect()
}

/// A volume's schedule, without the encrypted settings.
pub(crate) fn view(volume: &VolumeRecord) -> Option<VolumeBackups> {
    let lineage = Some(volume.options.lineage.as_deref().unwrap_or(ORIGINAL_LINEAGE).to_owned());
    Some(VolumeBackups { lineage, group: volume.options.backup_group, ..volume.backup_schedule()?.into() })
}

pub(crate) fn with_periods(view: VolumeBackups, periods: Retention) -> VolumeBackups {
    VolumeBackups { keep_hourly: periods.hourly, keep_daily: periods.daily, keep_weekly: periods.weekly, ..view }
}

fn bucket_of(target: &BackupTarget) -> Option<&str> {
    target.to.strip_prefix("s3://")?.split('/').next()
}

/// Completes a target with the current settings of the same bucket. Credentials never follow to another server.
fn merge_target(current: &BackupTarget, mut new: BackupTarget) -> BackupTarget {
    if bucket_of(&new).is_some() && bucket_of(&new) == bucket_of(current) {
        new.endpoint = new.endpoint.or_else(|| current.endpoint.clone());
        new.region = new.region.or_else(|| current.region.clone());
        if new.access_key.is_none() && new.secret_key.is_none() && new.endpoint == current.endpoint {
            (new.access_key, new.secret_key) = (current.access_key.clone(), current.secret_key.clone());
        }
    }
    new.endpoint.take_if(|endpoint| endpoint.is_empty());
    new.region.take_if(|region| region.is_empty());
    new
}

impl ScheduleSecrets {
    /// Adds the settings that only operators may see: a command can contain a password.
    pub fn add_to(self, view: VolumeBackups) -> VolumeBackups {
        let ScheduleSecrets { target: BackupTarget { endpoint, region, .. }, hooks, images, no_images, periods } = self;
        let view = with_periods(view, periods);
        VolumeBackups { before: hooks.before, after: hooks.after, images, no_images, endpoint, region, ..view }
    }

    /// Applies an update to these secrets, and returns the plan that replaces `current`.
    pub fn update(
        &mut self,
        cluster: &Cluster,
        owner_id: &str,
        current: BackupSchedule<'_>,
        update: UpdateBackupSchedule,
    ) -> Result<Box<BackupPlan>, Refusal> {
        self.periods = Retention {
            last: 0,
            hourly: update.keep_hourly.unwrap_or(self.periods.hourly),
            daily: update.keep_daily.unwrap_or(self.periods.daily),
            weekly: update.keep_weekly.unwrap_or(self.periods.weekly),
        };
        let UpdateBackupSchedule { place, every_ms, keep, before, after, images, no_images, resume, .. } = update;
        let stays_paused = current.is_paused && !resume && place.is_none();
        if let Some(place) = place {
            self.target = merge_target(&self.target, place);
        }
        self.hooks.before = before.unwrap_or_else(|| self.hooks.before.clone());
        self.hooks.after = after.unwrap_or_else(|| self.hooks.after.clone());
        self.hooks.check()?;
        if images.is_some() || no_images {
            (self.images, self.no_images) = (images.unwrap_or_default(), no_images);
        }
        let retention = (every_ms.unwrap_or(current.plan.interval_ms), keep.unwrap_or(current.plan.keep));
        let plan = build_backup_plan(cluster, owner_id, self.clone(), retention)?;
        Ok(BackupSchedule { plan: &plan, is_paused: stays_paused }.to_plan())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_settings_are_kept_only_for_the_same_bucket() {
        let target = |to: &str, endpoint: Option<&str>, key: Option<&str>| BackupTarget {
            to: to.to_owned(),
            endpoint: endpoint.map(str::to_owned),
            access_key: key.map(str::to_owned),
            ..BackupTarget::default()
        };
        let current = target("s3://a/one", Some("here"), Some("key"));
        for (new, expected) in [
            (target("s3://a/two", None, None), target("s3://a/two", Some("here"), Some("key"))),
            (target("s3://a/one", None, Some("new")), target("s3://a/one", Some("here"), Some("new"))),
            (target("s3://a/one", Some(""), None), target("s3://a/one", None, None)),
            (target("s3://b/one", None, None), target("s3://b/one", None, None)),
        ] {
            assert_eq!(merge_target(&current, new), expected);
        }
    }
}
