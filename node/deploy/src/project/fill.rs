//! Copies folders of a client into volumes: all of a folder into a new volume, before any service uses it, and later
//! changes on request.

use std::collections::BTreeMap;

use fabric::codes;
use fabric::ids::Digest;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use smartnode_api::HIDDEN;
use smartnode_api::backend::Result;
use smartnode_api::direct::Method;
use smartnode_api::failure::{Class, Failure};
use smartnode_api::types::{
    CreateVolume, Desired, Machine, MachineState, PlannedFolder, ProjectSource, Volume, parse_chunks,
};
use smartnode_compose::files::join;
use smartnode_compose::parcel::Parcel;
use smartnode_compose::plan::{self, Plan, Service};

use super::images::Images;
use super::storage::{Volumes, name_of};
use super::wishes::directory;
use crate::Job;

/// The label that all machines of a project have.
pub const PROJECT_LABEL: &str = "project";
/// Suffix of the names of machines that fill a volume.
pub const FILL: &str = "-fill";
/// The program of these machines, which only has to wait.
const WAITER: &str = "/bin/sleep";
/// Where they have the volume.
const PLACE: &str = "/fill";

/// What a client has sent of a folder.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Sent {
    /// A tar archive.
    chunks: Vec<Digest>,
    /// It has changes alone.
    partial: bool,
    /// Paths in the folder that are to be deleted.
    removed: Vec<String>,
}

/// The folders of a request, by their absolute paths. Those that came as single files are packed, and kept as chunks.
pub async fn sent(
    job: &Job<'_>,
    source: &ProjectSource,
    parcel: &Parcel,
    plan: &Plan,
) -> Result<BTreeMap<String, Sent>> {
    let (mut all, directory) = (BTreeMap::new(), directory(source));
    for (path, folder) in &source.folders {
        if let Some(path) = folder.removed.iter().find(|path| path.split('/').any(|part| matches!(part, "" | ".."))) {
            return Err(Failure::invalid("removed", path, "a path within the folder"));
        }
        let sent =
            Sent { chunks: parse_chunks(&folder.chunks)?, partial: folder.partial, removed: folder.removed.clone() };
        all.insert(join(&directory, path), sent);
    }
    for folder in plan.volumes.iter().filter_map(|volume| volume.filled_from.as_ref()) {
        if !all.contains_key(folder) {
            let archive =
                archive(parcel, folder).map_err(|error| Failure::invalid("files", folder, error.to_string()))?;
            all.insert(folder.clone(), Sent { chunks: job.site.keep(archive).await?, ..Sent::default() });
        }
    }
    Ok(all)
}

/// A tar archive of the files in a folder, which belong to root and which everybody may read.
fn archive(parcel: &Parcel, folder: &str) -> std::io::Result<Vec<u8>> {
    let (mut archive, mut made) = (tar::Builder::new(Vec::new()), std::collections::BTreeSet::new());
    let mut add = |path: &str, kind, mode, bytes: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(bytes.len() as u64);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        archive.append_data(&mut header, path, bytes)
    };
    add(".", tar::EntryType::Directory, 0o755, &[])?;
    for (path, content) in parcel.below(folder) {
        for above in path.match_indices('/').map(|(at, _)| &path[..at]).filter(|above| made.insert(*above)) {
            add(above, tar::EntryType::Directory, 0o755, &[])?;
        }
        add(path, tar::EntryType::Regular, if content.is_program { 0o755 } else { 0o644 }, &content.bytes)?;
    }
    archive.into_inner()
}

/// What copying needs to know.
pub struct Filling<'a> {
    /// The node.
    pub job: Job<'a>,
    /// The plan from the files.
    pub plan: &'a Plan,
    /// The images of its services.
    pub images: &'a Images,
    /// The volumes that the cluster has.
    pub there: &'a Volumes,
    /// The machines that the project has.
    pub machines: &'a [Machine],
}

/// A running machine in which files are written to a volume.
struct Writer {
    machine: String,
    path: String,
    /// It was made for this alone.
    is_helper: bool,
}

impl Filling<'_> {
    /// Whether a volume lacks the content of its folder. A helper that is left from an earlier run means that the volume is
    /// incomplete.
    fn is_empty(&self, volume: &str) -> bool {
        let is_used = self.there.get(volume).is_some_and(|there| there.node.is_some() || there.nfs.is_some());
        !is_used || self.machines.iter().any(|it| it.name == helper_of(volume) && it.desired != Desired::Deleted)
    }

    /// The volumes of folders, for a plan.
    pub fn planned(&self) -> Vec<PlannedFolder> {
        let planned = |volume: &plan::Volume| {
            let (name, there) = (&volume.name, self.there.get(&volume.name));
            let size = there.map_or(CreateVolume::named(name).size_bytes, |there| there.size_bytes);
            Some(PlannedFolder {
                path: volume.filled_from.clone().or_else(|| volume.folder.clone())?,
                volume: name.clone(),
                volume_id: there.map(|there| there.id.clone()),
                empty: self.is_empty(name),
                size_bytes: match (there, volume.wanted.size_bytes) {
                    (None, Some(wanted)) => wanted,
                    (Some(_), Some(wanted)) if size > 0 => size.max(wanted),
                    _ => size,
                },
                users: self.users(name).iter().map(|service| service.machine.user.clone()).collect(),
            })
        };
        self.plan.volumes.iter().filter(|volume| !volume.is_own()).filter_map(planned).collect()
    }

    /// Fills new volumes, and with `sync` copies into the others, too.
    pub async fn all(&self, folders: &BTreeMap<String, Sent>, sync: bool) -> Result<()> {
        for volume in self.plan.volumes.iter().filter(|volume| !volume.is_own()) {
            let (Some(folder), name) = (&volume.filled_from, &volume.name) else { continue };
            let sent = folders.get(folder);
            // An earlier runner may have started a helper for changes alone.
            let goes_on =
                sent.is_some_and(|sent| sent.partial) && self.job.site.has_written("create-machine", &helper_of(name));
            match (self.is_empty(name) && !goes_on, sent) {
                (true, None) => self.job.say(format!("volume {name} begins empty: versions do not keep {folder}")),
                (true, Some(sent)) if sent.partial => {
                    let words = format!("volume {name} needs all of {folder}, and the request has only its changes");
                    return Err(Failure::new("conflict", words).hint("repeat the command"));
                }
                (true, Some(sent)) if !sent.chunks.is_empty() => {
                    // If the copy fails, the helper stays, so that the next run continues.
                    self.copy(self.helper(name).await?, sent).await?;
                    self.job.say(format!("volume {name} has the content of {folder}"));
                }
                (false, Some(sent)) if sync && !(sent.chunks.is_empty() && sent.removed.is_empty()) => {
                    let writer = match self.running(name) {
                        Some(writer) => Some(writer),
                        None => self.helper(name).await?,
                    };
                    self.copy(writer, sent).await?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    async fn copy(&self, writer: Option<Writer>, sent: &Sent) -> Result<()> {
        let (Some(Writer { machine, path, is_helper }), site) = (writer, self.job.site) else { return Ok(()) };
        if !sent.chunks.is_empty() {
            site.unpack(&machine, &path, &sent.chunks).await?;
        }
        site.remove(&machine, &sent.removed.iter().map(|gone| format!("{path}/{gone}")).collect::<Vec<_>>()).await?;
        if is_helper {
            self.end(&machine).await?;
            // Usually there is no such image.
            let _ = site.forget_image(&machine).await;
        }
        Ok(())
    }

    async fn end(&self, helper: &str) -> Result<()> {
        self.job.delete("machines", helper).await?;
        self.job.wait_gone(helper).await
    }

    /// The services that mount a volume.
    fn users(&self, volume: &str) -> Vec<&Service> {
        let uses = |service: &&Service| service.machine.volumes.iter().any(|mount| name_of(mount) == volume);
        self.plan.services.iter().filter(uses).collect()
    }

    /// A machine of the project that runs and writes to a volume.
    fn running(&self, volume: &str) -> Option<Writer> {
        self.machines.iter().filter(|machine| machine.status.state == MachineState::Running).find_map(|machine| {
            let mut mounts = machine.spec.volumes.iter().map(|mount| mount.split(':').collect::<Vec<&str>>());
            let path = mounts.find_map(|mount| match mount[..] {
                [name, path] | [name, path, "rw"] if name == volume => Some(path.to_owned()),
                _ => None,
            })?;
            Some(Writer { machine: machine.name.clone(), path, is_helper: machine.name == helper_of(volume) })
        })
    }

    /// Starts a machine that mounts the volume and waits.
    async fn helper(&self, volume: &str) -> Result<Option<Writer>> {
        let (job, users) = (&self.job, self.users(volume));
        let Some(image) = users.first().and_then(|service| self.images.get(&service.key)) else { return Ok(None) };
        let (helper, node) = (helper_of(volume), self.node_of(&users).await?);
        // The image's health check is disabled, since the helper does not run the image's program.
        let machine = |image: &str| {
            let spec = json!({
                "image": image, "entrypoint": [WAITER], "command": ["86400"], "user": "0", "restart": "never",
                "volumes": [format!("{volume}:{PLACE}")], "labels": { PROJECT_LABEL: self.plan.project },
                "health": { "test": ["NONE"] }, "node": node,
            });
            json!({ "name": helper, "spec": spec })
        };
        job.site.phase(&format!("filling volume {volume}"));
        if job.find::<Value>("machines", &helper).await?.is_none() {
            job.write(Method::POST, &job.all("machines"), &machine(&image.name)).await?;
        }
        let running = format!("{}?wait=running", job.one("machines", &helper));
        let mut there = job.wait_for(&running).await;
        // The machine failed, probably because its image has no such program.
        if there.as_ref().is_err_and(|failure| failure.class == Class::Conflict)
            && job.site.pack_waiter(&helper).await.is_ok()
        {
            // It is changed and not made anew: without it, the volume would count as complete.
            job.write(Method::PATCH, &job.one("machines", &helper), &json!({ "spec": { "image": helper } })).await?;
            job.write(Method::POST, &format!("{}/restart", job.one("machines", &helper)), &json!({})).await?;
            there = job.wait_for(&running).await;
        }
        there.map_err(|failure| {
            failure.hint(format!("repeat the command, or fill the volume by hand and delete machine {helper}"))
        })?;
        Ok(Some(Writer { machine: helper, path: PLACE.to_owned(), is_helper: true }))
    }

    /// The node for a volume of these services: the one that they name, or that of their other volumes. If there is none, the
    /// scheduler chooses.
    async fn node_of(&self, users: &[&Service]) -> Result<Option<String>> {
        if let Some(node) = users.iter().find_map(|service| service.machine.node.as_ref()) {
            return Ok(Some(node.clone()));
        }
        for mount in users.iter().flat_map(|service| &service.machine.volumes) {
            // Asked for anew: the volume before this one may have got its node just now.
            match self.job.find::<Volume>("volumes", name_of(mount)).await {
                Ok(Some(Volume { node: Some(node), .. })) if node != HIDDEN => return Ok(Some(node)),
                Err(failure) if failure.refusal.code != codes::INVALID => return Err(failure),
                _ => {}
            }
        }
        Ok(None)
    }
}

/// The name of the machine that fills a volume.
fn helper_of(volume: &str) -> String {
    plan::names::plain(&format!("{volume}{FILL}"))
}
