//! Plans the Workers part of a new version: its engine, manifest and files.

use std::collections::BTreeSet;

use fabric::{Code, Digest};
use serde::{Deserialize, Serialize};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{APP_VARIABLE_PREFIX, AppEngine, AppWorker, PutApp, parse_chunks};

use super::manifest::Manifest;
use super::service::Service;
use super::store_record::Kind;
use super::stores::{Claim, Current, Placed};
use super::version::{self, WorkerInfo};
use super::{copies, database, links, schedules, secrets};
use crate::client::DeployJob;
use crate::context::{AppImage, BorrowedFile, ImageFile};
use crate::engines::{WORKERD, WORKERD_PATH};

pub(crate) const QUICKJS: &str = "quickjs";
const MANIFEST_FILE: &str = "worker.json";
const BLOBS_FILE: &str = "worker.bin";
/// Enough for 2 GiB in the smallest chunks that the CLI sends.
const FILE_CHUNKS_MAX: usize = 8_192;
/// Follows `smartnode_js_engine::compatibility`.
const COMPATIBILITY_VARIABLE: &str = "SMARTNODE_COMPATIBILITY";

/// The Workers part of a deployment request.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Worker {
    pub info: WorkerInfo,
    /// Digests of the chunks that hold the manifest.
    manifest: Vec<Digest>,
    files: Files,
    /// The image that supplies workerd.
    engine: Option<Digest>,
    /// Whether an empty list of schedules removes the app's schedules.
    pub clears_schedules: bool,
    /// Whether another app has a service binding to this one.
    pub is_called: bool,
    /// Whether this is the first version that stores data on the volume.
    pub adds_volume: bool,
    pub notes: Vec<String>,
    #[serde(default)]
    pub claim: Claim,
    /// Whether the version's bindings follow Miniflare on an unused volume.
    #[serde(default)]
    pub marks_volume: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Files {
    Uploaded(Vec<Digest>),
    /// The files of an earlier version's image.
    Kept(Digest),
}

/// The engine that a request selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Selection {
    Unchanged,
    QuickJs,
    InstalledWorkerd,
    /// A binary that the request includes. It runs without a manifest.
    Uploaded,
}

fn select(engine: Option<&AppEngine>, has_manifest: bool, dry_run: bool) -> Selection {
    match engine {
        None => Selection::Unchanged,
        Some(engine) if engine.name == QUICKJS => Selection::QuickJs,
        // In a dry run, the client omits the chunks of the binary that it would upload.
        Some(engine) if engine.name == WORKERD && engine.chunks.is_empty() && (has_manifest || !dry_run) => {
            Selection::InstalledWorkerd
        }
        Some(_) => Selection::Uploaded,
    }
}

/// The image that supplies workerd to a new version, and the version of workerd.
fn find_workerd(
    job: &DeployJob<'_>,
    selection: Selection,
    current: Option<&(Digest, WorkerInfo)>,
) -> Result<Option<(Digest, String)>> {
    let running = current.and_then(|(image, info)| Some((*image, info.workerd.clone()?)));
    let installed = || job.context.active_engine().map(|engine| (engine.image, engine.version));
    let missing = || Failure::new(Code::NotFound, "workerd is not installed").hint("smartnode app engine install");
    match selection {
        Selection::InstalledWorkerd => installed().or(running).map(Some).ok_or_else(missing),
        Selection::Unchanged => Ok(running),
        Selection::QuickJs | Selection::Uploaded => Ok(None),
    }
}

/// The embedded engine opens only the databases on its own volume.
fn check_engine(info: &WorkerInfo) -> Result<()> {
    let mut databases = info.bindings.iter().filter(|it| info.workerd.is_none() && Kind::of(it) == Some(Kind::D1));
    let Some((binding, home)) = databases.find_map(|it| Some((&it.name, it.app.as_ref()?))) else { return Ok(()) };
    let message = format!("env.{binding} is a database of app {home}, which only workerd can reach");
    Err(Failure::new(Code::Conflict, message).hint("pass --engine workerd, or --private-stores for an empty database"))
}

/// The path of a file in the directory of the packed modules.
fn beside(modules: &str, name: &str) -> String {
    format!("{}/{name}", modules.rsplit_once('/').map_or("", |(directory, _)| directory))
}

/// The inputs of [`Worker::prepare`].
pub(crate) struct Target<'a> {
    pub name: &'a str,
    pub before: Option<&'a Service>,
    /// The path of the packed modules.
    pub modules: &'a str,
    pub dry_run: bool,
}

impl Target<'_> {
    fn stores<'a>(&'a self, info: Option<&'a WorkerInfo>, request: &'a PutApp) -> Current<'a> {
        Current { name: self.name, service: self.before, info, settings: &request.settings }
    }

    /// The names of the variables and secrets that the new version has.
    fn variables(&self, request: &PutApp, manifest: &Manifest) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        if let Some(machine) = self.before.map(|app| &app.spec.machine) {
            names.extend(machine.env.keys().filter_map(|key| key.strip_prefix(APP_VARIABLE_PREFIX)).map(str::to_owned));
            names.retain(|name| !request.settings.remove_env.contains(name));
            names.extend(secrets::names_by_key(machine).into_keys());
        }
        names.extend(
            request.settings.env.keys().chain(request.secrets.keys()).cloned().chain(manifest.variable_names()),
        );
        names
    }
}

/// The manifest and files of a request, or those of the current version.
struct Source {
    project: Option<String>,
    manifest: Manifest,
    files: Files,
    has_crons: bool,
}

impl Source {
    fn uploaded(AppWorker { project, manifest, files, crons }: AppWorker, request: &mut PutApp) -> Result<Self> {
        if files.len() > FILE_CHUNKS_MAX {
            return Err(Failure::invalid("files", files.len(), format!("at most {FILE_CHUNKS_MAX} chunks")));
        }
        schedules::check(&crons)?;
        let has_crons =
            !crons.is_empty() && request.settings.schedules.is_empty() && !request.settings.clears("schedules");
        if has_crons {
            request.settings.schedules = crons;
        }
        let (manifest, files) = (Manifest::parse(manifest.as_bytes())?, Files::Uploaded(parse_chunks(&files)?));
        Ok(Source { project, manifest, files, has_crons })
    }

    async fn kept(job: &DeployJob<'_>, target: &Target<'_>, image: Digest, info: &WorkerInfo) -> Result<Self> {
        if info.is_static {
            let message = format!("app {} is a static site, which runs no code", target.name);
            return Err(
                Failure::new(Code::Conflict, message).hint("deploy it from its directory: smartnode app deploy")
            );
        }
        let file = BorrowedFile { image, path: beside(target.modules, MANIFEST_FILE) };
        let mut manifest = Manifest::parse(&job.context.read_image_file(&file).await?)?;
        manifest.remove_source_maps();
        Ok(Source { project: info.project.clone(), manifest, files: Files::Kept(image), has_crons: info.has_crons })
    }
}

impl Worker {
    /// Returns `None` for a version without a manifest. Moves the project's crons and its need for a volume into the
    /// request's settings, and leaves only an uploaded engine there.
    pub(crate) async fn prepare(
        job: &DeployJob<'_>,
        target: &Target<'_>,
        request: &mut PutApp,
    ) -> Result<Option<Self>> {
        let current = match target.before {
            Some(app) => match version::read(job, target.name, app.version()).await {
                Err(failure) if request.settings.engine.is_none() => {
                    return Err(failure.hint("to replace the unavailable version, name the engine with --engine"));
                }
                read => read.ok().flatten(),
            },
            None => None,
        };
        let has_manifest = request.worker.is_some() || current.is_some();
        let selection = select(request.settings.engine.as_ref(), has_manifest, target.dry_run);
        request.settings.engine.take_if(|_| selection != Selection::Uploaded);
        let source = match (request.worker.take(), &current, selection) {
            (Some(_), _, Selection::Uploaded) => {
                return Err(Failure::new(Code::Invalid, "a manifest requires quickjs or the installed workerd"));
            }
            (Some(worker), ..) => Source::uploaded(worker, request)?,
            (None, Some((image, info)), Selection::Unchanged | Selection::InstalledWorkerd) => {
                Source::kept(job, target, *image, info).await?
            }
            (None, None, Selection::InstalledWorkerd) => {
                let failure = Failure::new(Code::Invalid, "the installed workerd requires a manifest");
                return Err(failure.hint("set compatibility_date in worker.manifest"));
            }
            (None, ..) => {
                let info = current.as_ref().map(|(_, info)| info);
                target.stores(info, request).check_plain(job).await?;
                return Ok(None);
            }
        };
        let worker = Worker::plan(job, target, request, source, selection, current).await?;
        request.settings.db |= worker.info.needs_volume;
        Ok(Some(worker))
    }

    async fn plan(
        job: &DeployJob<'_>,
        target: &Target<'_>,
        request: &PutApp,
        Source { project, mut manifest, files, has_crons }: Source,
        selection: Selection,
        current: Option<(Digest, WorkerInfo)>,
    ) -> Result<Self> {
        manifest.set_created(job.context.now_ms());
        let engine = if manifest.is_static { None } else { find_workerd(job, selection, current.as_ref())? };
        let (engine, workerd) = engine.unzip();
        let current = current.map(|(_, info)| info);
        let deleted =
            || WorkerInfo { renamed_classes: database::retained_keys(job, target.name), ..WorkerInfo::default() };
        let before = current.clone().unwrap_or_else(deleted);
        let renamed_classes = manifest.keep_object_keys(&before.renamed_classes);
        let follows_miniflare = before.follows_miniflare || (target.before.is_none() && project.is_some());
        // Without a wrangler file, an app cannot declare `env.KV`.
        let applies_miniflare = follows_miniflare && project.is_some();
        manifest.set_follows_miniflare(applies_miniflare);
        let variables = target.variables(request, &manifest);
        let marks_volume = applies_miniflare && !variables.contains(COMPATIBILITY_VARIABLE);
        let stores = target.stores(current.as_ref(), request);
        let Placed { record, keys, claim, mut notes } =
            stores.place(job, (&manifest, project.as_deref()), &variables, !marks_volume).await?;
        let info = WorkerInfo {
            project,
            workerd,
            is_static: manifest.is_static,
            needs_volume: manifest.needs_volume(&record),
            has_crons,
            bindings: manifest.place(&record, &keys),
            dead_letter_queues: manifest.dead_letters().into_iter().map(|(_, target)| target).collect(),
            renamed_classes,
            follows_miniflare,
            classes: manifest.class_keys().into_keys().collect(),
            stores: Some(record),
        };
        info.to_variable()?;
        links::check_scope(job, current.as_ref(), &info)?;
        check_engine(&info)?;
        let peers = links::peers(job, target.name).await?;
        notes.extend(match stores.is_copy() {
            true => copies::queue_notes(target.name, &info.record()),
            false => links::check_queues(target.name, &info, &peers)?,
        });
        Ok(Worker {
            manifest: if target.dry_run { vec![] } else { job.context.store_chunks(manifest.into_bytes()).await? },
            clears_schedules: before.has_crons && !has_crons,
            is_called: links::caller_of(&peers, target.name).is_some(),
            adds_volume: info.needs_volume && !before.needs_volume,
            marks_volume,
            info,
            files,
            engine,
            notes,
            claim,
        })
    }

    /// Why the app needs an instance while the ingress has no request for it.
    pub(crate) fn reason_to_run(&self) -> Option<&'static str> {
        let consumes = self.info.consumes_queues().then_some("it consumes a queue");
        self.is_called.then_some("another app has a service binding to it").or(consumes)
    }

    /// The version's image, given the file of its packed modules.
    pub(crate) fn image(&self, modules: ImageFile) -> Result<AppImage> {
        let file = |name, chunks: &[Digest]| ImageFile {
            path: beside(&modules.path, name),
            mode: modules.mode,
            chunks: chunks.to_vec(),
        };
        let mut files = vec![file(MANIFEST_FILE, &self.manifest)];
        let engine = self.engine.map(|image| BorrowedFile { image, path: WORKERD_PATH.to_owned() });
        let mut borrowed: Vec<BorrowedFile> = engine.into_iter().collect();
        match &self.files {
            Files::Uploaded(chunks) => files.push(file(BLOBS_FILE, chunks)),
            Files::Kept(image) => {
                borrowed.push(BorrowedFile { image: *image, path: beside(&modules.path, BLOBS_FILE) })
            }
        }
        files.push(modules);
        Ok(AppImage { files, borrowed, env: vec![self.info.to_variable()?] })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_of_0_4_select_their_own_binary() {
        let engine = |name: &str, chunks| AppEngine { name: name.to_owned(), chunks: vec![String::new(); chunks] };
        assert_eq!(select(Some(&engine("workerd", 1)), true, false), Selection::Uploaded);
        assert_eq!(select(Some(&engine("workerd", 0)), false, true), Selection::Uploaded);
        assert_eq!(select(Some(&engine("deno", 0)), true, true), Selection::Uploaded);
        assert_eq!(select(Some(&engine("workerd", 0)), true, true), Selection::InstalledWorkerd);
        assert_eq!(select(Some(&engine("quickjs", 0)), true, false), Selection::QuickJs);
    }
}
