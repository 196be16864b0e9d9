//! The steps of a rebuild that run through the admin API. A failed step is reported, and the others still run.

use std::collections::BTreeSet;

use fabric::human;
use serde_json::json;
use smartnode_api_types::client::Body;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops;
use smartnode_api_types::types::{Image, Machine, SiteState, Volume};
use smartnode_backup_format::rebuild::{Gap, ImagePull, Plan, Resource, VolumeRestore};
use smartnode_repository::RepoError;
use smartnode_settings::error::{CliError, Exit, Result};
use tokio_util::io::ReaderStream;

use super::Catalog;
use super::report::{Outcome, Report};
use crate::backup::targets::resume_backups;
use crate::image;
use crate::lists::list_all;
use crate::progress::ByteCounter;
use crate::repository::repository_error;
use crate::session::Session;

/// Size of the pipe between reading a backup and uploading it.
const PIPE_BYTES: usize = 1 << 20;
pub(super) const HAS_DATA: &str = "already has data; left unchanged";
pub(super) const DELETED: &str = "deleted since the rebuild started";

/// The data that did not come back. Machines that need it cannot start.
#[derive(Debug, Default)]
pub(super) struct Missing {
    pub volumes: BTreeSet<Resource>,
    pub image_digests: BTreeSet<String>,
}

/// Removes the pins to lost nodes. Returns whether all are gone.
pub(super) async fn unpin(session: &mut Session, plan: &Plan, report: &mut Report) -> bool {
    let describe = |result: Result<_, Failure>| match result {
        Err(failure) if failure.class != Class::NotFound => Err(CliError::from(failure)),
        _ => Ok("unpinned".to_owned()),
    };
    let mut is_complete = true;
    for service in &plan.pinned_services {
        let patch = json!({ "spec": { "machine": { "node": null } } });
        let call = ops::UpdateService::at(&service.tenant, &service.name).partial_body(&patch);
        is_complete &= report.add_result("service", service, describe(session.client.call_only(call).await));
    }
    for machine in &plan.pinned_machines {
        let patch = json!({ "spec": { "node": null } });
        let call = ops::UpdateMachine::at(&machine.tenant, &machine.name).partial_body(&patch);
        is_complete &= report.add_result("machine", machine, describe(session.client.call_only(call).await));
    }
    is_complete
}

pub(super) async fn pull_images(session: &mut Session, plan: &Plan, missing: &mut Missing, report: &mut Report) {
    for pull in &plan.pulls {
        let (image, digest) = (&pull.image, pull.digest.to_string());
        if is_image_settled(session, &image.tenant, &digest).await {
            report.add("image", image, Outcome::Done, "already present, or no longer used");
        } else if !report.add_result("image", image, pull_image(session, pull).await) {
            missing.image_digests.insert(digest);
        }
    }
}

/// Whether the node has an image's files, or the tenant no longer refers to it.
pub(super) async fn is_image_settled(session: &mut Session, tenant: &str, digest: &str) -> bool {
    let Ok(images) = list_all::<Image>(session, ops::ListImages::at(tenant).full_page()).await else { return false };
    if let Some(image) = images.items.iter().find(|image| image.digest == digest) {
        return !image.nodes.is_empty();
    }
    let machines = list_all::<Machine>(session, ops::ListMachines::at(tenant).full_page()).await;
    machines.is_ok_and(|machines| machines.items.iter().all(|machine| machine.image_digest != digest))
}

/// Returns the volumes that this call has filled.
pub(super) async fn restore_volumes(
    session: &mut Session,
    volumes: &[&VolumeRestore],
    catalog: &Catalog,
    missing: &mut Missing,
    report: &mut Report,
) -> BTreeSet<Resource> {
    let mut filled = BTreeSet::new();
    for restore in volumes {
        let (volume, made_ms) = (&restore.volume, catalog.stored[restore.stored].backup.made_ms);
        match restore_volume(session, catalog, restore).await {
            Ok(true) => {
                report.add_volume(volume, Outcome::Done, Some(made_ms), "restored");
                filled.insert(volume.clone());
            }
            Ok(false) => report.add_volume(volume, Outcome::Done, None, HAS_DATA),
            Err(error) if error.exit == Exit::NotFound && is_deleted(session, volume).await => {
                report.add_volume(volume, Outcome::Done, None, DELETED);
            }
            Err(error) => {
                report.add_result("volume", volume, Err(error));
                missing.volumes.insert(volume.clone());
            }
        }
    }
    filled
}

async fn pull_image(session: &mut Session, ImagePull { image, reference, digest }: &ImagePull) -> Result<String> {
    session.global.tenant = Some(image.tenant.clone());
    let pulled = image::pull_again(session, &image.name, Some(reference)).await;
    session.global.tenant = None;
    pulled?;
    let current = session.client.call(ops::GetImage::at(&image.tenant, &image.name)).await?.item;
    if current.image.digest == digest.to_string() {
        return Ok(format!("pulled {reference}"));
    }
    Err(CliError::new(Exit::Conflict, format!("{reference} has changed since the backup"))
        .hint("to run the new content: smartnode service update NAME --pull, or smartnode machine update NAME --pull"))
}

pub(super) async fn get_volume(session: &mut Session, volume: &Resource) -> Result<Volume> {
    Ok(session.client.call(ops::GetVolume::at(&volume.tenant, &volume.name).linearizable()).await?.item)
}

async fn is_deleted(session: &mut Session, volume: &Resource) -> bool {
    get_volume(session, volume).await.is_err_and(|error| error.exit == Exit::NotFound)
}

/// False once the operator has resumed or removed the link.
pub(super) async fn is_link_paused(session: &mut Session, site: &str) -> bool {
    match session.client.call(ops::GetSite::at(site)).await {
        Ok(site) => site.item.state == SiteState::Paused,
        Err(failure) => failure.class != Class::NotFound,
    }
}

/// Uploads a backup into its lost volume. Returns false if the volume has data, which an import never replaces.
async fn restore_volume(session: &mut Session, catalog: &Catalog, restore: &VolumeRestore) -> Result<bool> {
    let (stored, repository) = (&catalog.stored[restore.stored], &catalog.repositories[restore.stored]);
    let current = get_volume(session, &restore.volume).await?;
    if !current.lost {
        return Ok(false);
    }
    if current.id != stored.folder {
        return Err(CliError::new(Exit::Conflict, "another volume now has this name"));
    }
    session.info(&format!("restoring volume {}", restore.volume));
    let call = ops::ImportVolume::at(&restore.volume.tenant, &restore.volume.name)
        .with(ops::ImportVolumeQuery::SIZE_BYTES, stored.backup.size_bytes);
    let (writer, reader) = tokio::io::duplex(PIPE_BYTES);
    let counter = ByteCounter::default();
    let on_progress = |done: u64, all: u64| counter.set(done, all);
    // Dropping the writer ends the upload.
    let sending = async {
        let mut writer = writer;
        repository.send(&catalog.key, &stored.backup, &mut writer, &on_progress).await
    };
    let uploading = session.client.call_upload(call, Body::from_stream(ReaderStream::new(reader)));
    let both = async { tokio::join!(sending, uploading) };
    match counter.show_during(session.global.quiet, "restoring", both).await {
        // A rejection by the node also breaks the stream, and is the better explanation.
        (Err(error), uploaded) if uploaded.is_ok() || !matches!(error, RepoError::Stream(_)) => {
            Err(repository_error(error))
        }
        (_, uploaded) => Ok(uploaded.map(|_| true)?),
    }
}

/// Resumes the backup schedules and site links that the restore has paused.
pub(super) async fn resume(session: &mut Session, plan: &Plan, report: &mut Report) {
    let schedules = async {
        let resumed = resume_backups(session).await?;
        let call = ops::UpdateClusterSchedule::at().partial_body(&json!({ "resume": true }));
        match session.client.call_only(call).await {
            Err(failure) if failure.class != Class::NotFound => Err(CliError::from(failure)),
            _ => Ok(resumed),
        }
    };
    report.add_result("schedules", &"backups", schedules.await);
    if let Some(takeover) = plan.takeovers.first() {
        let detail = format!(
            "still paused, so that no sync replaces a standby; if {} is lost for good, run: smartnode site unlink {0} --force",
            takeover.site
        );
        return report.add("links", &"sites", Outcome::Done, detail);
    }
    for gap in &plan.gaps {
        if let Gap::UnitStandby { site, .. } = gap
            && is_link_paused(session, site).await
        {
            let detail = "still paused, to protect the standbys; after their promotion, run: smartnode site resume";
            return report.add("links", &"sites", Outcome::Missing, detail);
        }
    }
    let links = crate::site::resume_links(session, None).await;
    if links != Ok(0) {
        report.add_result("links", &"sites", links.map(|it| format!("resumed {}", human::count(it, "link"))));
    }
}
