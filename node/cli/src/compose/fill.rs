//! Sends folders of this host for their volumes: all of a folder for a new volume, and later changes on request.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter};
use std::path::{Path, PathBuf};

use clap::ValueEnum;
use fabric::human;
use smartnode_api::client::segment;
use smartnode_api::types::{Answer, PlannedFolder, ProjectFolder, Volume};
use smartnode_compose::files::{Files, Found};
use smartnode_runtime::files::{Tree, pack_some};
use smartnode_settings::error::{CliError, Exit, Result};

use super::disk::{self, Disk};
use super::folders::{Changes, Note, Survey, is_gone, mark};
use crate::session::Session;
use crate::upload::upload;

/// Sockets and devices that are named.
const NAMED: usize = 5;

/// Which changes of folders are copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum SyncMode {
    /// New and changed files.
    Changes,
    /// These, and files that were deleted here are deleted there.
    Delete,
}

/// What was sent of the folders of a project.
#[derive(Debug, Default)]
pub struct Sent {
    /// The folders for the request, by path.
    pub folders: BTreeMap<String, ProjectFolder>,
    /// For when the request is done: each volume with its new note, and words for the user.
    afterwards: Vec<(String, Note, Option<String>)>,
}

impl Sent {
    /// Sends what the volumes of a plan need. `directory` is that of the project.
    ///
    /// # Errors
    /// When a folder cannot be read, or does not fit.
    pub async fn of(
        session: &Session,
        planned: &[PlannedFolder],
        directory: &str,
        sync: Option<SyncMode>,
    ) -> Result<Self> {
        let mut sent = Sent::default();
        for volume in planned {
            let folder = &volume.path;
            if Disk.find(folder) != Some(Found::Folder) {
                tell_missing(session, volume, directory);
                continue;
            }
            // Projects of version 0.3 may have several volumes for one folder, which all get the same.
            let same = || planned.iter().filter(|other| other.path == *folder);
            if sent.folders.contains_key(folder) {
                continue;
            }
            let survey = Survey::of(folder)
                .map_err(|error| CliError::new(Exit::Failed, format!("cannot copy the folder {folder}: {error}")))?;
            let content = match same().find(|volume| volume.empty) {
                Some(empty) => sent.whole(session, empty, survey).await?,
                None => sent.changes(session, volume, survey, sync).await?,
            };
            sent.folders.insert(folder.clone(), content);
        }
        Ok(sent)
    }

    async fn whole(&mut self, session: &Session, volume: &PlannedFolder, survey: Survey) -> Result<ProjectFolder> {
        let (folder, mut content) = (&volume.path, ProjectFolder::default());
        let users: Vec<&str> = volume.users.iter().map(String::as_str).collect();
        if !disk::is_empty(folder) || survey.has_meaning(nix::unistd::geteuid().as_raw(), &users) {
            check_size(volume.size_bytes, folder, survey.bytes)?;
            content.chunks = send(session, folder, None).await?;
            tell_special(session, folder, &survey.special);
        }
        self.afterwards.push((
            volume.volume.clone(),
            Note { folder: folder.clone(), files: survey.files, told: 0 },
            None,
        ));
        Ok(content)
    }

    /// Sends what has changed in a folder since its volume was filled, or tells once that it has changed.
    async fn changes(
        &mut self,
        session: &Session,
        volume: &PlannedFolder,
        survey: Survey,
        sync: Option<SyncMode>,
    ) -> Result<ProjectFolder> {
        let (folder, id) = (&volume.path, volume.volume_id.as_deref().unwrap_or_default());
        let (known, mut content) = (Note::read(id), ProjectFolder { partial: true, ..ProjectFolder::default() });
        let (is_known, before) = (known.is_some(), known.unwrap_or_default());
        let Changes { changed, mut removed } = before.changes(&survey);
        removed.retain(|path| is_gone(folder, path));
        let Some(sync) = sync else {
            let state = mark(&survey);
            if is_known && !(changed.is_empty() && removed.is_empty()) && before.told != state {
                session.say(&format!(
                    "{} of {folder} changed since the last copy into volume {}: up --sync copies the changes",
                    human::count(changed.len() + removed.len(), "file"),
                    volume.volume
                ));
                // Without a note, it is said again.
                let _ = Note { told: state, ..before }.write(id);
            }
            return Ok(content);
        };
        if !changed.is_empty() {
            content.chunks =
                send(session, folder, Some(changed.iter().map(|path| Path::new(".").join(path)).collect())).await?;
        }
        let mut files = survey.files;
        if sync == SyncMode::Delete {
            content.removed = removed;
        } else if !removed.is_empty() {
            let count = human::count(removed.len(), "file");
            session
                .say(&format!("{count} deleted from {folder} stay in the volume: up --sync=delete deletes them, too"));
            // They are remembered for that.
            files.extend(removed.into_iter().filter_map(|path| Some((path.clone(), *before.files.get(&path)?))));
        }
        let count = changed.len() + content.removed.len();
        let words = format!("volume {} follows {} of {folder}", volume.volume, human::count(count, "file"));
        let note = Note { folder: folder.clone(), files, told: 0 };
        self.afterwards.push((volume.volume.clone(), note, (count > 0).then_some(words)));
        Ok(content)
    }

    /// Notes what the volumes have now. Without a note, changes of a folder are not noticed until the next `--sync`.
    pub async fn note(self, session: &mut Session) {
        for (volume, note, words) in self.afterwards {
            words.iter().for_each(|words| session.say(words));
            let path = session.tenant_path(&format!("volumes/{}", segment(&volume)));
            if let Ok(Answer { item, .. }) = session.client.get::<Answer<Volume>>(&path).await {
                let _ = note.write(&item.id);
            }
        }
    }
}

/// Tells when a folder from outside of the project is not on this host. It may be on a node.
fn tell_missing(session: &Session, PlannedFolder { path, volume, empty, .. }: &PlannedFolder, directory: &str) {
    if *empty && !Path::new(path).starts_with(directory) && !Path::new(path).exists() {
        session.say(&format!(
            "{path} is not on this host, so volume {volume} begins empty. To use the folder of a node: smartnode volume \
             create NAME --host-path {path} --node NODE"
        ));
    }
}

/// Refuses a folder that is larger than its volume.
fn check_size(size: u64, folder: &str, bytes: u64) -> Result<()> {
    // The file system needs some space itself. A folder of a host has no size.
    if bytes <= size / 100 * 97 || size == 0 {
        return Ok(());
    }
    let words = format!("{folder} has {}, and its volume {}", human::bytes(bytes), human::bytes(size));
    let more = (bytes / 4 * 5).div_ceil(1 << 30);
    Err(CliError::new(Exit::Usage, words).hint(format!(
        "write x-size: {more}GiB beside `volumes:` of the service. Files that are on a node already need no copy: smartnode \
         volume create NAME --host-path PATH --node NODE"
    )))
}

/// Names what was not copied.
fn tell_special(session: &Session, folder: &str, special: &[String]) {
    if !special.is_empty() {
        let more = if special.len() > NAMED { format!(" and {} more", special.len() - NAMED) } else { String::new() };
        let named = special.iter().take(NAMED).cloned().collect::<Vec<_>>().join(", ");
        session.say(&format!("sockets and devices of {folder} are left out: {named}{more}"));
    }
}

/// Sends a folder, or some of its files, as an archive with owners, modes and times.
#[expect(clippy::disallowed_methods, reason = "reads the user's files, which no seam covers")]
async fn send(session: &Session, folder: &str, wanted: Option<BTreeSet<PathBuf>>) -> Result<Vec<String>> {
    let ((archive, into), path) = (io::pipe()?, format!("{folder}/."));
    let packed = tokio::task::spawn_blocking(move || {
        let is_wanted = |name: &Path| wanted.as_ref().is_none_or(|wanted| wanted.contains(name));
        pack_some(&Tree::here()?, &path, false, &is_wanted, BufWriter::new(into))
    });
    let chunks = upload(session, folder, archive).await?;
    packed.await.map_err(io::Error::from)??;
    Ok(chunks)
}
