//! Deploys an app version: packs its modules into an image, and runs that image as a service.

use fabric::model::{
    AUTOMATIC_NETWORK_LABEL, AUTOMATIC_PORT_LABEL, DEFAULT_NETWORK, KV_SOCKET, NODE_SOCKETS_DIR, normalize_route,
};
use fabric::{Code, Digest, Refusal, human};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::types::{
    APP_CLEARABLE_SETTINGS, APP_LABEL, APP_PORT, APP_STORES_KEY_VARIABLE, APP_VARIABLE_PREFIX, AppCode, AppInstances,
    AppLimits, AppSettings, Attachment, Commit, MachineSpec, Publish, PutApp, ServiceSpec, Share, create_merge_patch,
    parse_chunks,
};

use super::companion::{self, Hosting};
use super::rollout::{
    ScalingPatch, ServicePatch, create_service, find_free_port, is_rollout_started, patch_service, update_patch,
    wait_ready,
};
use super::service::{Service, find_app, image_name, require_app, versions, with_app_port};
use super::uploaded::{self, EXTERNAL_ENGINE_BYTES, EXTERNAL_ENGINES};
use super::version::WorkerInfo;
use super::worker::{QUICKJS, Target, Worker};
use super::{
    copies, database, exposure, health, hosting, links, previews, schedules, scope, secrets, staged, stores, version,
};
use crate::client::{DeployJob, Kind, to_json};
use crate::context::ImageFile;
use crate::route_changes::{warn_missing_auth, warn_removed_rules, warn_replaced_by_port};

const DEFAULT_INSTANCES_MAX: u32 = 10;
/// Autoscaling target as a percentage of an instance's guaranteed 0.1 cores. 500% is half a core, and an instance can
/// use at most one.
const TARGET_CPU_PERCENT: u32 = 500;
/// Maximum length of an app name. Leaves space for the derived names of images, schedules and previews.
const NAME_BYTES_MAX: usize = 40;
const RETAINED_VERSIONS: usize = 10;
/// The limits on the bindings of a wrangler file.
const UNBIND_MAX: usize = 1000;
const UNBIND_BYTES_MAX: usize = 255;
/// workerd lets requests and `waitUntil` work finish for 30 s.
const WORKERD_STOP_TIMEOUT_MS: u64 = 32_000;
/// The engine's limit on the total size of all modules.
const MODULES_BYTES_MAX: usize = 8 << 20;

/// The deployment request for a new version.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Deploy {
    pub number: u32,
    /// Digests of the chunks that hold the packed modules.
    code: Vec<Digest>,
    settings: AppSettings,
    preview: bool,
    /// A module calls `fetch`.
    #[serde(rename = "asks_others")]
    calls_fetch: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    worker: Option<Worker>,
    #[serde(default, skip_serializing_if = "secrets::Versions::is_empty")]
    secrets: secrets::Versions,
    /// `None` if no other process can use the stores on the app's volume, or it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    hosting: Option<Hosting>,
    /// In addition to those of `worker`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    notes: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    commit: Option<Commit>,
}

fn invalid_field(field: &str, value: impl ToString, message: impl Into<String>, hint: &str) -> Failure {
    Refusal::new(Code::Invalid, message).field(field, value).hint(hint).into()
}

/// Rejects an app that could not run.
fn validate_app(name: &str, request: &PutApp, before: Option<&Service>, info: Option<&WorkerInfo>) -> Result<()> {
    let PutApp { code, settings, .. } = request;
    if name.len() > NAME_BYTES_MAX {
        let rule =
            format!("1-{NAME_BYTES_MAX} characters (a-z, 0-9 and -), starting and ending with a letter or digit");
        return Err(invalid_field(
            "name",
            name,
            format!("invalid app name {name:?}: expected {rule}"),
            "set a name with --name NAME",
        ));
    }
    if request.preview && !request.secrets.is_empty() {
        return Err(invalid_field("secrets", "", "a preview shares the app's secrets", "omit --secrets-file"));
    }
    let AppCode { main, modules, .. } = code;
    if !info.is_some_and(|info| info.is_static) && !modules.contains_key(main) {
        return Err(Failure::invalid("main", main, "the name of one of the modules"));
    }
    let bytes: usize = modules.values().map(String::len).sum();
    if bytes > MODULES_BYTES_MAX {
        let message = format!("total module size of {} exceeds the limit of 8 MiB", human::bytes(bytes as u64));
        return Err(Failure::new(Code::TooLarge, message).hint("store data in env.KV or env.DB"));
    }
    // The request is stored before it runs, and an invalid route may contain a plain password.
    settings.domains.iter().try_for_each(|text| normalize_route(text).map(drop))?;
    schedules::check(&settings.schedules)?;
    if !settings.schedules.is_empty() && !modules.values().any(|source| source.contains("scheduled")) {
        let message = "--cron requires the app to export a `scheduled` handler";
        return Err(invalid_field(
            "schedules",
            &settings.schedules[0],
            message,
            "export a `scheduled` function next to `fetch`",
        ));
    }
    if let Some(engine) = settings.engine.as_ref().filter(|engine| !EXTERNAL_ENGINES.contains(&engine.name.as_str())) {
        return Err(Failure::invalid("engine", &engine.name, format!("{QUICKJS}, {}", EXTERNAL_ENGINES.join(", "))));
    }
    if settings.db || before.is_some_and(database::has_volume) {
        if let Some(engine) = &settings.engine {
            return Err(invalid_field(
                "engine",
                &engine.name,
                "env.DB requires quickjs or the installed workerd",
                "omit --engine",
            ));
        }
    } else if let Some(mode) = settings.replication {
        let hint = match Vec::from_iter(info.into_iter().flat_map(WorkerInfo::homes)).join(", ") {
            homes if homes.is_empty() => "omit --replication, or add --db".to_owned(),
            homes => format!("pass --replication to the apps that have its stores: {homes}"),
        };
        return Err(invalid_field("replication", mode, "the app has no volume to replicate", &hint));
    }
    Ok(())
}

fn check_removals(settings: &AppSettings) -> Result<()> {
    let unbind = settings.unbind.as_deref().unwrap_or_default();
    if unbind.len() > UNBIND_MAX || unbind.iter().any(|name| name.len() > UNBIND_BYTES_MAX) {
        let expected = format!("at most {UNBIND_MAX} names of up to {UNBIND_BYTES_MAX} bytes");
        return Err(Failure::invalid("unbind", unbind.len(), expected));
    }
    if let Some(unknown) = settings.clear.iter().find(|it| !APP_CLEARABLE_SETTINGS.contains(&it.as_str())) {
        return Err(Failure::invalid("clear", unknown, APP_CLEARABLE_SETTINGS.join(", ")));
    }
    Ok(())
}

/// Whether the source calls `fetch`. The definition of the app's own `fetch` handler does not count.
fn source_calls_fetch(source: &str) -> bool {
    ["await fetch(", "return fetch(", "= fetch(", "=> fetch(", "(fetch("].iter().any(|call| source.contains(call))
}

/// The path of the packed modules in an app's images. It is the same for all versions, so that a rollback changes only
/// the image.
fn modules_path(name: &str, before: Option<&Service>) -> String {
    let command = before.map_or(&[][..], |app| &app.spec.machine.command);
    let current = command.windows(2).find(|pair| pair[0] == "--packed").map(|pair| pair[1].clone());
    current.unwrap_or_else(|| format!("/var/cache/smartnode/apps/{name}/app.json"))
}

/// The initial replica count, and the autoscaling range unless the count is fixed.
fn scaling_fields(AppInstances { min, max }: AppInstances) -> (u32, Option<ScalingPatch>) {
    (min.max(1), (min != max).then_some(ScalingPatch { min, max, cpu_percent: TARGET_CPU_PERCENT }))
}

impl Deploy {
    /// Validates a request and stores its modules. Also returns whether the app already exists. The new version number
    /// is above `reserved_version`, which a deployment in progress may still create.
    pub(crate) async fn prepare(
        job: &DeployJob<'_>,
        name: &str,
        mut request: PutApp,
        reserved_version: u32,
        dry_run: bool,
    ) -> Result<(Self, bool)> {
        let level = job.context.feature_level();
        let refuses_port = exposure::take_port_refusal(&mut request.settings) && !request.preview;
        check_removals(&request.settings)?;
        if let Some(commit) = &request.commit {
            commit.check()?;
        }
        health::validate(&request.settings)?;
        let before = if request.preview { Some(require_app(job, name).await?) } else { find_app(job, name).await? };
        if before.is_none() {
            let hint = "the first deployment of an app requires the role member";
            job.context.check_permission("create", "service").map_err(|failure| failure.hint(hint))?;
        }
        let target = Target { name, before: before.as_ref(), modules: &modules_path(name, before.as_ref()), dry_run };
        let closed_port = exposure::clear_automatic_port(&mut request.settings, before.as_ref(), refuses_port, level);
        let mut notes = Vec::from_iter(closed_port);
        let worker = Worker::prepare(job, &target, &mut request).await?;
        let info = worker.as_ref().map(|worker| &worker.info);
        validate_app(name, &request, before.as_ref(), info)?;
        if !request.preview {
            let warning = exposure::check_while_held(job, name, &request.settings, before.as_ref()).await?;
            notes.extend(warning);
        }
        let hosting = match before.as_ref().filter(|_| request.preview) {
            Some(app) => previews::check_supported(job, app, info).await.map(|()| None)?,
            None => {
                hosting::choose(job, name, before.as_ref(), worker.as_ref(), &mut request.settings, &mut notes).await?
            }
        };
        if let Some(reason) = worker.as_ref().and_then(Worker::reason_to_run)
            && request.settings.instances.is_some_and(|instances| instances.min == 0)
        {
            let message = format!("app {name} cannot scale to zero, because {reason}");
            return Err(invalid_field("instances", 0, message, "use a range that starts at 1, such as 1..10"));
        }
        let PutApp { code, mut settings, preview, secrets: set, commit, .. } = request;
        // Only the plan needs this field.
        settings.unbind = None;
        settings.limits.get_or_insert_with(|| match &before {
            Some(app) => version::limits_of(&app.spec.machine.command),
            None => AppLimits::for_engine(info.is_some_and(|info| info.workerd.is_some())),
        });
        settings.engine.iter().try_for_each(|engine| parse_chunks(&engine.chunks).map(drop))?;
        let number = versions(job, name)
            .await?
            .last()
            .map_or(0, |version| version.number)
            .max(reserved_version)
            .saturating_add(1);
        let calls_fetch = code.modules.values().any(|source| source_calls_fetch(source));
        let code = if dry_run {
            vec![]
        } else {
            job.context.store_chunks(serde_json::to_vec(&code).unwrap_or_default()).await?
        };
        let secrets = secrets::Versions::new();
        let mut deploy =
            Deploy { number, code, settings, preview, calls_fetch, worker, secrets, hosting, notes, commit };
        if !preview {
            deploy.check_resources(job, name, before.as_ref()).await?;
            deploy.secrets = secrets::for_version(job, name, before.as_ref(), set, dry_run).await?;
        }
        Ok((deploy, before.is_some()))
    }

    /// Checks the changes to the app's volume and jobs, so that the deployment does not fail halfway.
    async fn check_resources(&mut self, job: &DeployJob<'_>, name: &str, before: Option<&Service>) -> Result<()> {
        if self.settings.db {
            if !before.is_some_and(database::has_volume) {
                scope::forbid(job, "add a volume")?;
            }
            database::check_volume(job, name, self.settings.replication).await?;
        }
        // The schedules move from the instance's command line to jobs.
        if let Some(app) =
            before.filter(|app| database::is_enabled(app) && self.has_companion() && self.keeps_schedules())
        {
            self.settings.schedules = schedules::list(job, app).await?;
        }
        if self.settings.db && !self.has_companion() {
            schedules::check_rights(job, name, &[]).await?;
        } else if !self.keeps_schedules() {
            schedules::check_rights(job, name, &self.settings.schedules).await?;
        }
        Ok(())
    }

    fn has_companion(&self) -> bool {
        self.hosting.as_ref().is_some_and(|hosting| hosting.has_companion)
    }

    /// Warnings from planning the deployment.
    pub(crate) fn notes(&self) -> Vec<String> {
        self.worker.iter().flat_map(|worker| &worker.notes).chain(&self.notes).cloned().collect()
    }

    fn worker_is(&self, test: fn(&Worker) -> bool) -> bool {
        self.worker.as_ref().is_some_and(test)
    }

    /// Whether the app keeps its current schedules.
    fn keeps_schedules(&self) -> bool {
        self.settings.schedules.is_empty()
            && !self.settings.clears("schedules")
            && !self.worker_is(|worker| worker.clears_schedules)
    }

    /// Runs the deployment, skipping steps that an interrupted attempt has completed.
    pub(crate) async fn run(&self, job: &DeployJob<'_>, name: &str, good_version: Option<u32>) -> Result<()> {
        let (before, image) = (find_app(job, name).await?, image_name(name, self.number));
        let modules = modules_path(name, before.as_ref());
        self.notes().iter().for_each(|note| job.note(note));
        if !job.context.has_written("put-image", &image) {
            self.pack(job, &image, &modules).await?;
        }
        let result = async {
            if let Some(worker) = self.worker.as_ref().filter(|_| !is_rollout_started(job, name)) {
                worker.claim.confirm(job, name).await?;
            }
            match before.as_ref().filter(|_| self.preview) {
                Some(app) => previews::deploy_preview(job, app, self.number, None, Share { from: 0, to: 0 }).await,
                None => {
                    let command = self.command(modules, before.as_ref());
                    self.replace_version(job, name, command, before.as_ref()).await
                }
            }
        };
        let result = result.await;
        // Delete the image of a failed version, so that it cannot become a rollback target. Keep it after a timeout or
        // a lost connection, since the update may still succeed.
        if result.as_ref().is_err_and(|failure| !matches!(failure.class, Class::Timeout | Class::Unreachable)) {
            let _ = job.context.delete_image(&image).await;
        }
        result?;
        let app = require_app(job, name).await?;
        if !self.preview {
            match database::is_enabled(&app) {
                true => schedules::replace(job, name, &[]).await?,
                false if self.keeps_schedules() => schedules::sync_jobs(job, name).await?,
                false => schedules::replace(job, name, &self.settings.schedules).await?,
            }
            previews::reset_traffic(job, name).await?;
            if self.worker_is(|worker| worker.info.needs_volume) {
                // The version has the keys now.
                database::retain_keys(job, name, &Default::default()).await?;
            }
            if database::has_volume(&app) {
                database::report_guarantee(job, name).await;
            }
            staged::release(job, &app).await;
            // The version has the record of the stores now.
            let (record, has_record) = (stores::record_image(name), self.worker_is(|it| it.info.stores.is_some()));
            if has_record && !self.has_companion() && job.exists(Kind::Image, &record).await? {
                let _ = job.context.delete_image(&record).await;
            }
            if self.calls_fetch && app.spec.machine.networks.is_empty() {
                job.note(
                    "the app calls fetch() but has no network; attach one with `smartnode app deploy --network \
                     default`",
                );
            }
        }
        if let Some(worker) = &self.worker {
            links::check_targets(job, &app, &worker.info).await?;
            for home in worker.info.homes() {
                database::report_home_guarantee(job, home).await;
            }
        }
        prune_versions(job, &app, good_version).await
    }

    /// Creates the version's image.
    async fn pack(&self, job: &DeployJob<'_>, image: &str, modules: &str) -> Result<()> {
        let modules = ImageFile { path: modules.to_owned(), mode: 0o644, chunks: self.code.clone() };
        let env = Vec::from_iter(self.commit.as_ref().map(version::commit_variable));
        if let Some(worker) = &self.worker {
            let mut content = worker.image(modules)?;
            content.env.extend(env);
            return job.context.pack_app_image(image, &content).await;
        }
        let mut files = vec![modules];
        if let Some(engine) = &self.settings.engine {
            let path = uploaded::binary_path(&engine.name);
            files.push(ImageFile { path, mode: 0o755, chunks: parse_chunks(&engine.chunks)? });
        }
        job.context.pack_image(image, &files, env).await
    }

    /// Builds the app's command line.
    fn command(&self, modules: String, before: Option<&Service>) -> Vec<String> {
        let AppLimits { cpu_ms, memory_bytes, run_ms, body_bytes, subrequests } =
            self.settings.limits.unwrap_or_default();
        let flags = format!(
            "--listen 0.0.0.0:{APP_PORT} --kv {NODE_SOCKETS_DIR}/{KV_SOCKET} --secrets {} --cpu-time={cpu_ms}ms --memory={memory_bytes} \
             --run-time={run_ms}ms --body={body_bytes} --subrequests={subrequests}",
            secrets::MOUNT_DIR
        );
        let engine = self.settings.engine.iter().flat_map(|engine| uploaded::flags(&engine.name));
        let first = ["app-server".to_owned(), "--packed".to_owned(), modules];
        let is_copy = before.is_some_and(copies::is_copy) && self.settings.private_stores != Some(false);
        let flags = flags.split(' ').chain(is_copy.then_some(copies::COPY_FLAG));
        first.into_iter().chain(flags.map(str::to_owned)).chain(engine).collect()
    }

    /// The instance range, or `None` if it is unchanged.
    fn instance_range(&self, before: Option<&Service>) -> Option<AppInstances> {
        let AppSettings { networks, db, port, domains, instances, .. } = &self.settings;
        let loses_domains = domains.is_empty() && self.settings.clears("domains");
        let must_run = port.is_some() || loses_domains || self.worker_is(|it| it.reason_to_run().is_some());
        let default = match before {
            // A static IP address or a volume cannot be shared, so either one limits the app to one instance.
            _ if (*db && (before.is_none() || !self.has_companion()))
                || networks.iter().any(|network| !network.addresses.is_empty()) =>
            {
                Some((1, 1))
            }
            // An app may scale to zero only behind the ingress, which starts an instance on the next request.
            Some(app) => app.spec.scaling.as_ref().filter(|old| old.min == 0 && must_run).map(|old| (1, old.max)),
            None => Some((u32::from(domains.is_empty() || must_run), DEFAULT_INSTANCES_MAX)),
        };
        instances.or(default.map(|(min, max)| AppInstances { min, max }))
    }

    /// Runs the version, with the companion service that it needs.
    async fn replace_version(
        &self,
        job: &DeployJob<'_>,
        name: &str,
        command: Vec<String>,
        before: Option<&Service>,
    ) -> Result<()> {
        let result = self.roll_out(job, name, command, before).await;
        let record = self.worker.as_ref().and_then(|worker| worker.info.stores.as_ref());
        if let Some(record) = record.filter(|_| result.is_err() && before.is_none() && self.settings.db) {
            // Without a record, the next attempt would assume data under each binding's name on the volume.
            let _ = stores::retain(job, name, record).await;
        }
        match &self.hosting {
            // After a timeout, the update may still succeed.
            Some(hosting) if !result.as_ref().is_err_and(|failure| failure.class == Class::Timeout) => {
                let settled = hosting.settle(job, name).await;
                result.and(settled)
            }
            _ => result,
        }
    }

    /// Creates the volume, and lets the instance or the companion have it. Returns the instance's command line.
    async fn attach_volume(
        &self,
        job: &DeployJob<'_>,
        name: &str,
        command: Vec<String>,
        before: Option<&Service>,
    ) -> Result<Vec<String>> {
        database::ensure_volume(job, name, self.settings.replication, self.worker_is(|it| it.adds_volume)).await?;
        if let Some(hosting) = self.hosting.as_ref().filter(|hosting| hosting.has_companion) {
            let kept = before.map(|app| &app.spec.machine.networks).filter(|_| self.settings.networks.is_empty());
            hosting.start(job, name, kept.unwrap_or(&self.settings.networks)).await?;
            if !before.is_some_and(database::is_enabled) {
                companion::wait(job, name).await?;
                if self.settings.replication.is_some() {
                    companion::apply_replication(job, name).await?;
                }
            }
            return Ok(companion::with_home(command, name));
        }
        companion::remove(job, name).await?;
        Ok(match before.filter(|_| self.keeps_schedules()) {
            Some(app) => database::with_flags(command, &schedules::list(job, app).await?),
            None => database::with_flags(command, &self.settings.schedules),
        })
    }

    /// Creates the service or replaces its machines, and waits until they are ready.
    async fn roll_out(
        &self,
        job: &DeployJob<'_>,
        name: &str,
        mut command: Vec<String>,
        before: Option<&Service>,
    ) -> Result<()> {
        if is_rollout_started(job, name) {
            return wait_ready(job, name).await;
        }
        if self.settings.db || before.is_some_and(database::has_volume) {
            command = self.attach_volume(job, name, command, before).await?;
        }
        let mut machine = self.machine_spec(job, name, command, before.is_some()).await?;
        secrets::mount(&mut machine, name, &self.secrets);
        let (replicas, mut scaling) = self.instance_range(before).map(scaling_fields).unzip();
        if let Some(app) = before {
            if let (Some(Some(new)), Some(current)) = (&mut scaling, &app.spec.scaling) {
                new.cpu_percent = current.cpu_percent;
            }
            let port = machine.publish.first().map(|port| port.host_port);
            let machine = Some(self.requested_fields_patch(&machine, app, job.context.feature_level()));
            let update = update_patch(app);
            patch_service(job, name, ServicePatch { machine, replicas, scaling, share: None, update }).await?;
            warn_removed_rules(job, &app.spec.machine.domains, &self.settings.domains).await;
            if let Some(port) = port
                && self.settings.port.is_some()
                && self.settings.clears("domains")
            {
                warn_replaced_by_port(job, &app.spec.machine.domains, port);
            }
        } else {
            let scaling = scaling.flatten().map(ScalingPatch::with_defaults);
            let spec = ServiceSpec { replicas: replicas.unwrap_or(1), scaling, ..ServiceSpec::new(machine) };
            self.create(job, name, spec).await?;
        }
        warn_missing_auth(job, self.settings.domains.clone()).await;
        wait_ready(job, name).await
    }

    /// Creates the service. A Workers project expects `fetch` and service bindings to work, so it joins the `default`
    /// network if the tenant can have one. The network's other machines stay closed to it.
    async fn create(&self, job: &DeployJob<'_>, name: &str, mut spec: ServiceSpec) -> Result<()> {
        let is_port_fixed = self.settings.port.is_some();
        let level = job.context.feature_level();
        for (label, value) in exposure::requested_labels(&self.settings, level) {
            spec.machine.labels.extend(value.map(|value| (label.to_owned(), value)));
        }
        if !is_port_fixed && !spec.machine.publish.is_empty() {
            exposure::mark_automatic(&mut spec.machine, AUTOMATIC_PORT_LABEL, level);
        }
        if !spec.machine.networks.is_empty()
            || self.settings.clears("networks")
            || !self.worker_is(|it| it.info.workerd.is_some() || it.is_called)
        {
            return create_service(job, name, spec, is_port_fixed).await;
        }
        let mut connected = spec.clone();
        connected.machine.networks = vec![Attachment { network: DEFAULT_NETWORK.to_owned(), addresses: vec![] }];
        exposure::mark_automatic(&mut connected.machine, AUTOMATIC_NETWORK_LABEL, level);
        let Err(failure) = create_service(job, name, connected, is_port_fixed).await else { return Ok(()) };
        create_service(job, name, spec, is_port_fixed).await?;
        job.note(format!("the app has no network, so fetch() will fail: {}", failure.refusal.message));
        Ok(())
    }

    /// The machine spec. A new app without a port or domain gets a free port.
    async fn machine_spec(
        &self,
        job: &DeployJob<'_>,
        name: &str,
        command: Vec<String>,
        exists: bool,
    ) -> Result<MachineSpec> {
        let AppSettings { env, port, domains, networks, db, limits, engine, .. } = &self.settings;
        let host_port = match port {
            None if !exists && domains.is_empty() && !self.settings.clears("port") => Some(find_free_port(job).await?),
            port => *port,
        };
        let has_workerd = self.worker_is(|worker| worker.info.workerd.is_some());
        let memory = version::machine_memory(&limits.unwrap_or_default(), has_workerd);
        let key = self.hosting.as_ref().map(|hosting| (APP_STORES_KEY_VARIABLE.to_owned(), hosting.key.clone()));
        Ok(MachineSpec {
            command,
            engine: true,
            env: env
                .iter()
                .map(|(key, value)| (format!("{APP_VARIABLE_PREFIX}{key}"), value.clone()))
                .chain(key)
                .collect(),
            burst_memory_bytes: Some(memory.saturating_add(engine.as_ref().map_or(0, |_| EXTERNAL_ENGINE_BYTES))),
            publish: host_port.map(|host_port| Publish::new(host_port, APP_PORT)).into_iter().collect(),
            domains: domains.iter().map(|domain| with_app_port(domain)).collect(),
            networks: networks.clone(),
            labels: [(APP_LABEL.to_owned(), name.to_owned())].into(),
            volumes: (*db && !self.has_companion()).then(|| database::mount_entry(name)).into_iter().collect(),
            kv: name.to_owned(),
            kv_links: self.worker.iter().flat_map(|worker| worker.info.record().kv_links(name)).collect(),
            stop_timeout_ms: has_workerd.then_some(WORKERD_STOP_TIMEOUT_MS),
            health: health::requested(&self.settings).unwrap_or_else(health::start_check),
            ..MachineSpec::with_image(image_name(name, self.number))
        })
    }

    /// The merge patch for an existing app's machines: only the fields that the request sets.
    fn requested_fields_patch(&self, machine: &MachineSpec, app: &Service, feature_level: u32) -> Value {
        let AppSettings { port, domains, networks, db, .. } = &self.settings;
        let links = create_merge_patch(&to_json(&app.spec.machine.kv_links), &to_json(&machine.kv_links));
        let links = (app.spec.machine.kv_links != machine.kv_links).then_some(links);
        let mut machine = to_json(machine);
        if let Some(fields) = machine.as_object_mut() {
            fields.retain(|field, _| match field.as_str() {
                "publish" => port.is_some(),
                "domains" => !domains.is_empty(),
                "networks" => !networks.is_empty(),
                "secrets" => !self.secrets.is_empty(),
                "health" => app.spec.machine.health.is_default(),
                "stop_timeout_ms" => app.spec.machine.stop_timeout_ms.is_none(),
                field => matches!(field, "image" | "command" | "engine" | "env" | "burst_memory_bytes" | "kv"),
            });
            fields.extend(links.map(|links| ("kv_links".to_owned(), links)));
            for (setting, field) in [("port", "publish"), ("domains", "domains"), ("networks", "networks")] {
                if self.settings.clears(setting) {
                    fields.entry(field).or_insert(Value::Null);
                }
            }
        }
        for (label, value) in exposure::requested_labels(&self.settings, feature_level) {
            machine["labels"][label] = value.into();
        }
        if let Some(check) = health::requested(&self.settings) {
            machine["health"] = create_merge_patch(&to_json(&app.spec.machine.health), &to_json(&check));
        }
        let (mount, is_mounted) = (database::mount_entry(&app.name), *db && !self.has_companion());
        if *db && is_mounted != database::is_enabled(app) {
            let others = app.spec.machine.volumes.iter().filter(|it| **it != mount);
            machine["volumes"] = others.chain(is_mounted.then_some(&mount)).cloned().collect();
        }
        for key in self.settings.remove_env.iter().filter(|key| !self.settings.env.contains_key(*key)) {
            machine["env"][format!("{APP_VARIABLE_PREFIX}{key}")] = Value::Null;
        }
        machine
    }
}

/// Deletes old versions, except the last [`RETAINED_VERSIONS`], the last good one and those that are running.
async fn prune_versions(job: &DeployJob<'_>, app: &Service, good_version: Option<u32>) -> Result<()> {
    let versions = versions(job, &app.name).await?;
    let old = &versions[..versions.len().saturating_sub(RETAINED_VERSIONS)];
    let previews = if old.is_empty() { vec![] } else { previews::list_services(job, &app.name).await? };
    let is_running = |number: u32| number == app.version() || previews.iter().any(|(version, _)| *version == number);
    for version in old.iter().filter(|version| !is_running(version.number) && Some(version.number) != good_version) {
        match job.context.delete_image(&image_name(&app.name, version.number)).await {
            // A finished run of a schedule still has the image. A later deployment deletes it.
            Err(failure) if failure.refusal.code == Code::InUse => {}
            result => result?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn instances_autoscale_unless_the_count_is_fixed() {
        assert_eq!(scaling_fields(AppInstances { min: 3, max: 3 }), (3, None));
        let scaling = ScalingPatch { min: 0, max: 10, cpu_percent: TARGET_CPU_PERCENT };
        assert_eq!(scaling_fields(AppInstances { min: 0, max: 10 }), (1, Some(scaling)));
    }

    #[test]
    fn fetch_calls_are_distinguished_from_the_handler() {
        assert!(source_calls_fetch("export default { async fetch(request) { return fetch(request); } };"));
        assert!(!source_calls_fetch("export default { async fetch(request) { return new Response(request.url); } };"));
    }

    #[test]
    fn invalid_app_error_names_the_field() {
        let field = |name: &str, main: &str, settings: Value| {
            let request = json!({ "code": { "main": main, "modules": { "main.js": "" } }, "settings": settings });
            validate_app(name, &serde_json::from_value(request).unwrap(), None, None)
                .err()
                .and_then(|failure| failure.refusal.field)
        };
        assert_eq!(field("shop", "main.js", json!({})), None);
        assert_eq!(field(&"a".repeat(41), "main.js", json!({})).unwrap(), "name");
        assert_eq!(field("shop", "index.js", json!({})).unwrap(), "main");
        for (settings, expected) in [
            (json!({ "schedules": ["@daily"] }), "schedules"),
            (json!({ "replication": "sync" }), "replication"),
            (json!({ "domains": ["a.example basic-auth=ann:plain"] }), "domains"),
            (json!({ "engine": { "name": "../sh", "chunks": [] } }), "engine"),
        ] {
            assert_eq!(field("shop", "main.js", settings).unwrap(), expected);
        }
    }
}
