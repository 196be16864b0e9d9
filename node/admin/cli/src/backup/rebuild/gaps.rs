//! Compares the gaps of a rebuild's plan with the cluster, in which the operator may have closed some.

use smartnode_backup_format::rebuild::{Gap, Plan, Resource};
use smartnode_settings::error::Exit;

use super::report::{Outcome, Report};
use super::steps::{DELETED, HAS_DATA, Missing, get_volume, is_image_settled, is_link_paused};
use crate::output;
use crate::session::Session;

/// Why a volume no longer needs a restore. `None` if it does.
async fn settled_reason(session: &mut Session, volume: &Resource) -> Option<&'static str> {
    match get_volume(session, volume).await {
        Ok(volume) => (!volume.lost).then_some(HAS_DATA),
        Err(error) => (error.exit == Exit::NotFound).then_some(DELETED),
    }
}

/// Why a gap is closed. `None` if it is open.
async fn closed_reason(session: &mut Session, plan: &Plan, gap: &Gap) -> Option<&'static str> {
    match gap {
        Gap::NoBackup { volume, .. } | Gap::Standby { volume, .. } => settled_reason(session, volume).await,
        Gap::UnitStandby { site, .. } => {
            (!is_link_paused(session, site).await).then_some("its link is no longer paused")
        }
        Gap::Image { name, digest } => {
            let (tenant, _) = name.split_once('/')?;
            is_image_settled(session, tenant, &digest.to_string()).await.then_some("present, or no longer used")
        }
        // An older volume of the same name does not close this gap.
        Gap::Newer { volume, .. } if plan.volumes.iter().all(|restore| restore.volume != *volume) => {
            get_volume(session, volume)
                .await
                .is_ok_and(|volume| !volume.lost && volume.node.is_some())
                .then_some(HAS_DATA)
        }
        Gap::Newer { .. } | Gap::Stores { .. } | Gap::Incomplete { .. } => None,
    }
}

/// With `accepts_losses`, the gaps that the operator may be unable to close do not fail the rebuild. A machine that
/// cannot start because of one still does.
pub(super) async fn report(
    session: &mut Session,
    plan: &Plan,
    accepts_losses: bool,
    missing: &mut Missing,
    report: &mut Report,
) {
    for gap in &plan.gaps {
        if let Some(reason) = closed_reason(session, plan, gap).await {
            report.add(gap.kind(), &gap.name(), Outcome::Done, reason);
            continue;
        }
        match gap {
            Gap::NoBackup { volume, .. } | Gap::Standby { volume, .. } => missing.volumes.extend([volume.clone()]),
            Gap::UnitStandby { volumes, .. } => missing.volumes.extend(volumes.iter().cloned()),
            Gap::Image { digest, .. } => missing.image_digests.extend([digest.to_string()]),
            Gap::Stores { .. } | Gap::Incomplete { .. } | Gap::Newer { .. } => {}
        }
        match gap {
            Gap::Image { .. } | Gap::Stores { .. } | Gap::Incomplete { .. } | Gap::Newer { .. } if accepts_losses => {
                report.add(gap.kind(), &gap.name(), Outcome::Accepted, gap.describe(output::now_ms()));
            }
            _ => report.add_gap(gap),
        }
    }
}
