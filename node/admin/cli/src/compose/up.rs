//! `up`: resolves the compose files, builds images and uploads mounted folders. The cluster then runs the deployment.

use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;
use fabric::Code;
use fabric::human::count;
use serde::Serialize;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops::content::Json;
use smartnode_api_types::ops::{self, Call};
use smartnode_api_types::types::SiteDeploymentKind;
use smartnode_api_types::types::{
    DeploymentPlan, GitDomain, ImagePullPolicy, Operation, PlannedAction, PutProject, RollBackProject, ServiceNames,
    UpOptions,
};
use smartnode_compose::plan::{self, Plan};
use smartnode_compose::preview::PreviewOptions;
use smartnode_compose::{Files, Level, Project, WebDomain};
use smartnode_project::nest_folders;
use smartnode_settings::error::{CliError, Exit, Result};

use super::build::BuildLocation;
use super::folder_sync::{FolderUploads, SyncMode, SyncPolicy, check_nested};
use super::images::{ImageOptions, ensure_built_images, registry_logins, restore_deleted_images};
use super::local_files::LocalFiles;
use super::project::{ProjectArgs, bundle_source, locate_failure, print_diagnostics, usage_error};
use crate::arg_error::ArgError;
use crate::deployment::{self, DeployOperation, OperationError};
use crate::git::{self, CommitArgs, FollowRequest, Isolation, PreviewArgs, SharedFlags, SourceArgs};
use crate::image::PullPolicy;
use crate::output;
use crate::session::Session;
use crate::site::deployments::{Rollout, SitesArgs};
use crate::update_helpers::{OrNone, or_none};

#[derive(Debug, Args)]
pub struct UpArgs {
    #[command(flatten)]
    project: ProjectArgs,
    /// Deploy from this repository, and then each new commit; -f is relative to --path
    #[arg(long, value_name = "URL", conflicts_with_all = [
        "profiles", "env_files", "project_directory", "build_on", "pull", "sync", "rollback", "no_deps", "force_recreate",
        "scale", "overwrite", "snapshot", "sites", "commit", "services",
    ])]
    git: Option<String>,
    /// Set a variable for the compose file; with --git, also for an app (repeatable)
    #[arg(short = 'e', long = "env", value_name = "K=V", conflicts_with = "rollback")]
    #[arg(value_parser = smartnode_settings::units::parse_key_value)]
    variables: Vec<(String, String)>,
    /// Also route this domain to the web service; with --git, "none" removes it
    #[arg(long, value_name = "[SERVICE=]HOST[=PORT]", conflicts_with = "rollback")]
    #[arg(value_parser = |text: &str| or_none(text, git::parse_domain))]
    domain: Option<OrNone<GitDomain>>,
    /// Rebuild images even if they already exist in the cluster
    #[arg(long)]
    build: bool,
    /// Where to build images: local or cluster [default: local if this host has buildah, podman or docker]
    #[arg(long, value_name = "WHERE", value_enum, hide_possible_values = true)]
    build_on: Option<BuildLocation>,
    /// When to pull images: always, missing or never [default: the file's pull_policy, or missing]
    #[arg(long, value_name = "WHEN", value_enum, hide_possible_values = true)]
    pull: Option<PullPolicy>,
    /// Delete services that are no longer in the compose file
    #[arg(long)]
    remove_orphans: bool,
    /// Rerun exited services that mount a directory; =delete also removes files deleted locally, =all also copies
    /// unchanged files
    #[arg(long, value_name = "MODE", num_args = 0..=1, require_equals = true, default_missing_value = "changes")]
    sync: Option<SyncMode>,
    /// Roll back to the last successful version, or to VERSION, and ignore the local files
    #[arg(long, value_name = "VERSION", num_args = 0..=1, require_equals = true, conflicts_with_all = ["build", "sync", "sites", "commit"])]
    rollback: Option<Option<u64>>,
    /// With --rollback, also return to the secret values of that version
    #[arg(long, requires = "rollback")]
    restore_secrets: bool,
    /// Deploy the named services without their dependencies
    #[arg(long)]
    no_deps: bool,
    /// Replace the machines of the named services, or of all, even if nothing has changed
    #[arg(long)]
    force_recreate: bool,
    /// Override the replica count of a service (repeatable)
    #[arg(long, value_name = "SERVICE=N", value_parser = parse_scale)]
    scale: Vec<(String, u32)>,
    /// Also reset machine settings, secrets and mounted files that were changed in the cluster
    #[arg(long)]
    overwrite: bool,
    /// Take a group snapshot of the project's volumes first
    #[arg(long)]
    snapshot: bool,
    /// Time all services must stay healthy before the version succeeds [default: 15s]
    #[arg(long, value_name = "DURATION", value_parser = parse_stable_period)]
    stable_for: Option<Duration>,
    /// Same as --timeout, in seconds
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..))]
    wait_timeout: Option<u32>,
    /// No effect: use --quiet to hide progress
    #[arg(long)]
    quiet_pull: bool,
    #[command(flatten)]
    sites: SitesArgs,
    #[command(flatten)]
    commit: CommitArgs,
    #[command(flatten)]
    isolation: PreviewArgs,
    /// Use the variables of the project's git source
    #[arg(long, hide = true, requires = "project_name")]
    from_source: bool,
    /// With --git, do not wait for the release; otherwise no effect: services always run in the background
    #[arg(short, long)]
    detach: bool,
    /// Services to deploy, with their dependencies [default: all in the project]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    source: SourceArgs,
}

fn parse_scale(text: &str) -> std::result::Result<(String, u32), &'static str> {
    let parsed = text.split_once('=').and_then(|(service, count)| Some((service.to_owned(), count.parse().ok()?)));
    parsed.ok_or("expected SERVICE=N, such as web=3")
}

fn parse_stable_period(text: &str) -> std::result::Result<Duration, ArgError> {
    let period = smartnode_settings::units::parse_duration(text)?;
    (period.as_millis() <= 3_600_000).then_some(period).ok_or(ArgError::Expected("at most 1h"))
}

impl UpArgs {
    fn check_scale(&self, plan: &Plan) -> Result<()> {
        for (key, _) in &self.scale {
            if !plan.services.iter().any(|service| service.key == *key && !service.every_node) {
                let message = format!("invalid --scale {key:?}: expected a replicated service of this deployment");
                return Err(CliError::new(Exit::Usage, message).hint("smartnode config --services"));
            }
        }
        Ok(())
    }

    fn follow_request<'a>(&'a self, url: &'a str) -> FollowRequest<'a> {
        let (files, variables, domain) = (&self.project.files, &self.variables, self.domain.clone());
        let shared = SharedFlags { files, variables, domain, stable_for: self.stable_for };
        let name = self.project.project_name.as_deref();
        FollowRequest { url, name, flags: &self.source, shared, waits: !self.detach }
    }

    fn web_domain(&self) -> Option<WebDomain> {
        let GitDomain { host, service, port } = self.domain.clone()?.0?;
        Some(WebDomain { host, service, port })
    }

    /// Loads and plans the project, with the flags' variables and domain, or as a preview.
    fn plan(&mut self, isolation: Option<&Isolation>, deployed: &git::DeployedRoutes) -> Result<(Project, Plan)> {
        self.project.variables.clone_from(&self.variables);
        if let Some(Isolation { preview, domain, .. }) = isolation {
            self.project.project_name = Some(preview.name.clone());
            self.project.variables.extend(preview.variables(domain));
        }
        let (mut project, web) = (self.project.load(&self.services)?, self.web_domain());
        let changed = match isolation {
            Some(Isolation { preview, domain, secrets, .. }) => preview.isolate(
                &mut project,
                PreviewOptions { domain, web: web.as_ref(), secrets, protect: &|routes| deployed.protect(routes) },
            ),
            None => web.map_or(Ok(()), |web| project.add_domain(&web)),
        };
        let plan = changed.and_then(|()| plan::plan_services(&LocalFiles, &project, &self.services));
        let plan = plan.map_err(usage_error)?;
        isolation.map_or(Ok(()), |it| it.preview.check(&plan, &it.domain)).map_err(usage_error)?;
        Ok((project, plan))
    }

    fn image_options(&self) -> ImageOptions {
        ImageOptions { pull: self.pull, rebuild: self.build, location: self.build_on }
    }

    /// A preview has no version to protect.
    fn sync_policy<'a>(&self, plan: &'a Plan) -> SyncPolicy<'a> {
        SyncPolicy { mode: self.sync, unattended: (self.from_source && !self.isolation.is_set()).then_some(plan) }
    }

    fn options(&self, session: &Session) -> UpOptions {
        UpOptions {
            services: self.services.clone(),
            pull: self.pull.map(|pull| match pull {
                PullPolicy::Always => ImagePullPolicy::Always,
                PullPolicy::Missing => ImagePullPolicy::Missing,
                PullPolicy::Never => ImagePullPolicy::Never,
            }),
            remove_orphans: self.remove_orphans,
            sync: self.sync.is_some(),
            no_deps: self.no_deps,
            force_recreate: self.force_recreate,
            scale: self.scale.iter().cloned().collect(),
            overwrite: self.overwrite,
            snapshot: self.snapshot,
            stable_ms: self.stable_for.map(|time| time.as_millis().try_into().unwrap_or(u64::MAX)),
            commit: self.commit.to_commit(),
            wait: session.global.wait,
            ..UpOptions::default()
        }
    }
}

/// `up`; a dry run prints the plan.
pub(crate) async fn up(session: &mut Session, args: UpArgs) -> Result<()> {
    if let Some(seconds) = args.wait_timeout {
        (session.global.timeout, session.global.default_timeout) = (Duration::from_secs(seconds.into()), None);
    }
    if let Some(to) = args.rollback {
        let number = args.services.iter().find(|name| to.is_none() && name.parse::<u64>().is_ok());
        return roll_back(session, &args, to).await.map_err(|error| match number {
            Some(number) => {
                error.hint(format!("{number} was read as a service; for the version, use --rollback={number}"))
            }
            None => error,
        });
    }
    match &args.git {
        Some(url) => git::follow(session, args.follow_request(url)).await,
        None => deploy_files(session, args).await,
    }
}

/// Prints a plan's diagnostics, and fails if any is an error.
fn check_plan(session: &Session, plan: &Plan) -> Result<()> {
    print_diagnostics(session.global.quiet, &plan.remarks, Level::Info);
    let refused @ 1.. = plan.errors().count() else { return Ok(()) };
    if session.global.dry_run {
        print_plan(session, plan, None)?;
    }
    let message = format!("the compose file has {}; nothing was changed", count(refused, "error"));
    Err(CliError::new(Exit::Usage, message).hint("fix the errors above and retry"))
}

async fn deploy_files(session: &mut Session, mut args: UpArgs) -> Result<()> {
    let isolation = args.isolation.to_isolation(&args.commit)?;
    if args.from_source {
        let name = args.project.project_name.as_deref();
        args.variables = git::source_variables(session, name, isolation.as_ref()).await?;
    }
    // A supplied secret value must replace the generated one.
    args.overwrite |= isolation.is_some();
    let deployed = git::DeployedRoutes::fetch(session, isolation.as_ref()).await?;
    let (project, plan) = args.plan(isolation.as_ref(), &deployed)?;
    check_plan(session, &plan)?;
    args.check_scale(&plan)?;
    let options = UpOptions { left_out: project.disabled_services.keys().cloned().collect(), ..args.options(session) };
    let mut request = PutProject { source: bundle_source(&project)?, options, ..PutProject::default() };
    match &isolation {
        Some(isolation) => isolation.check_name(session).await?,
        // The file as written lacks the domain.
        None if args.web_domain().is_some() => {}
        None => _ = args.project.attach_original(&project, &mut request.source),
    }
    let put = ops::PutProject::at(session.tenant(), &project.name);
    let rollout = Rollout::check(session, (SiteDeploymentKind::Project, &project.name), args.sites.request()).await?;
    if rollout.has_changes() {
        // Images and secrets get their content only during the deployment.
        let names = plan.services.iter().map(|it| ServiceNames {
            name: it.name.clone(),
            volumes: it.machine.volumes.clone(),
            ..ServiceNames::default()
        });
        rollout.check_names(session, names.collect()).await?;
    }
    if session.global.dry_run {
        return dry_run(session, (&project, &plan), request, &args).await;
    }
    print_target(session, &project.name);
    if !args.from_source {
        git::warn_if_followed(session, &project.name).await;
    }
    request.images = ensure_built_images(session, &project, &plan, args.image_options()).await?;
    if let Some(isolation) = &isolation {
        isolation.prepare_project(session, &plan).await?;
    }
    restore_deleted_images(session, (&project, &plan), args.image_options(), &mut request.images).await?;
    let mut uploads = FolderUploads::default();
    if plan.volumes.iter().any(|volume| volume.folder.is_some() || volume.filled_from.is_some()) {
        let planned = deployment::fetch_plan(session, put.clone().body(&request))
            .await
            .map_err(|failure| locate_failure(&project, failure))?;
        check_nested(&plan, &planned.folders)?;
        uploads = FolderUploads::upload(session, &planned.folders, &project.folder, args.sync_policy(&plan)).await?;
        request.source.folders.append(&mut uploads.folders);
        restore_deleted_images(session, (&project, &plan), args.image_options(), &mut request.images).await?;
    }
    request.logins = registry_logins(session, &plan);
    let accept = |request: &mut PutProject| request.options.accept_loss = true;
    execute_with_confirmation(session, put, (request, accept), &project.name, Some(&project)).await?;
    uploads.save_states(session).await;
    rollout.with_mounts(plan.services.iter().flat_map(|it| &it.machine.volumes)).finish(session, true).await?;
    crate::protect::status::note_after_up(session, &project.name).await;
    let names: Vec<String> = plan.services.iter().map(|service| service.name.clone()).collect();
    match session.global.output == crate::flags::Output::Table && std::io::stdout().is_terminal() {
        // Only scripts need the names, which would hide the version's line.
        true => Ok(()),
        false => output::print_names(session.global.output, &names, &names),
    }
}

/// Names the tenant and context before a change, since both can come from the environment.
pub(super) fn print_target(session: &Session, project: &str) {
    let context = session.global.context.as_ref().map(|name| format!(", context {name}")).unwrap_or_default();
    session.info(&format!("project {project}, tenant {}{context}", session.tenant()));
}

/// Submits a request and waits for it. If it would lose data, asks for confirmation, applies `accept` and resubmits.
async fn execute_with_confirmation<B: Serialize>(
    session: &mut Session,
    call: Call<impl DeployOperation, Json<B>>,
    (mut body, accept): (B, fn(&mut B)),
    name: &str,
    project: Option<&Project>,
) -> Result<Operation> {
    let status_command = format!("smartnode projects {name}");
    let mut result = deployment::execute(session, call.clone().body(&body), &status_command).await;
    if let Err(OperationError::Failed(Failure { refusal, .. })) = &result
        && refusal.code == Code::Loss
    {
        session.info(&refusal.message);
        session.confirm(&format!(
            "Replace the machines and lose the data in {}",
            refusal.value.as_deref().unwrap_or("them")
        ))?;
        accept(&mut body);
        result = deployment::execute(session, call.body(&body), &status_command).await;
    }
    match (result, project) {
        (Err(OperationError::Failed(failure)), Some(project)) => Err(locate_failure(project, failure)),
        (result, _) => Ok(result?),
    }
}

pub(super) fn longest_stop_timeout_ms(plan: &Plan) -> Option<u64> {
    plan.services.iter().filter_map(|service| service.machine.stop_timeout_ms).max()
}

/// Prints the changes that the cluster would make. The local plan is printed even if a check fails.
async fn dry_run(
    session: &mut Session,
    (project, plan): (&Project, &Plan),
    mut request: PutProject,
    args: &UpArgs,
) -> Result<()> {
    let check = async {
        request.images = ensure_built_images(session, project, plan, args.image_options()).await?;
        request.options.assume_built = request.images.len() < plan.builds.len();
        let put = ops::PutProject::at(session.tenant(), &project.name).body(&request);
        deployment::fetch_plan(session, put).await.map_err(|failure| locate_failure(project, failure))
    };
    let checked = check.await;
    print_plan(session, plan, checked.as_ref().ok().filter(|planned| !planned.changes.is_empty()))?;
    let planned = checked?;
    print_changes(session, &planned);
    check_nested(plan, &planned.folders)?;
    FolderUploads::upload(session, &planned.folders, &project.folder, args.sync_policy(plan)).await.map(drop)
}

/// Prints the locally computed plan. If the cluster's plan is available, folder volumes and mounts are taken from it,
/// since they depend on which volumes already exist.
fn print_plan(session: &Session, plan: &Plan, cluster_plan: Option<&DeploymentPlan>) -> Result<()> {
    let mut plan = plan.clone();
    if cluster_plan.is_none_or(|cluster_plan| !cluster_plan.mounts.is_empty()) {
        nest_folders(&mut plan);
    }
    if let Some(cluster_plan) = cluster_plan {
        let local: Vec<_> = plan.volumes.extract_if(.., |it| it.folder.is_some() && !it.is_scratch()).collect();
        for folder in cluster_plan.folders.iter().filter(|folder| !folder.content) {
            if plan.volumes.iter().all(|volume| volume.name != folder.volume) {
                let same = local.iter().find(|volume| volume.folder.as_ref() == Some(&folder.path));
                plan.volumes.push(plan::Volume {
                    filled_from: LocalFiles.kind_of(&folder.path).map(|_| folder.path.clone()),
                    wanted: same.map(|volume| volume.wanted).unwrap_or_default(),
                    ..plan::Volume::named(folder.volume.clone())
                });
            }
        }
        plan.volumes.sort_by(|one, other| one.name.cmp(&other.name));
        for service in &mut plan.services {
            if let Some(mounts) = cluster_plan.mounts.get(&service.name) {
                service.machine.volumes.clone_from(mounts);
            }
        }
    }
    output::print_object(session.global.output, &plan, &plan.project, || plan_table(&plan))
}

/// Prints a deployment plan's changes and notes.
pub(crate) fn print_changes(session: &Session, plan: &DeploymentPlan) {
    for change in &plan.changes {
        let action = match change.action {
            PlannedAction::Keep => continue,
            PlannedAction::Create => "created",
            PlannedAction::Update => "updated",
            PlannedAction::Delete => "deleted",
            PlannedAction::Pull => "pulled",
        };
        let fields = if change.fields.is_empty() { String::new() } else { format!(": {}", change.fields.join(", ")) };
        session.info(&format!("{} {} would be {action}{fields}", change.kind, change.name));
    }
    plan.notes.iter().for_each(|note| session.info(note));
    plan.losses.iter().for_each(|loss| session.info(&format!("data in {loss} would be lost")));
}

async fn roll_back(session: &mut Session, args: &UpArgs, mut to: Option<u64>) -> Result<()> {
    let (name, _) = args.project.resolve()?;
    let (call, request) = (
        ops::RollBackProject::at(session.tenant(), &name),
        RollBackProject { to, restore_secrets: args.restore_secrets, options: args.options(session) },
    );
    if session.global.dry_run {
        print_changes(session, &deployment::fetch_plan(session, call.body(&request)).await?);
    } else {
        print_target(session, &name);
        git::warn_if_followed(session, &name).await;
        let accept = |request: &mut RollBackProject| request.options.accept_loss = true;
        let operation = execute_with_confirmation(session, call, (request, accept), &name, None).await?;
        // The operation's last note has the result.
        if operation.version.is_some() && !output::is_structured(session.global.output) {
            return Ok(());
        }
        let project = session.client.call(ops::GetProject::at(session.tenant(), &name)).await.ok();
        to = to.or_else(|| project?.item.versions.last()?.restores);
    }
    let version = to.map_or("an earlier version".to_owned(), |number| format!("version {number}"));
    session.report_done(&format!("rolled {name} back to {version}"))
}

fn plan_table(plan: &Plan) -> String {
    let mut rows: Vec<Vec<String>> = vec![];
    let mut row = |kind: &str, name: &str, detail: String| rows.push(vec![kind.to_owned(), name.to_owned(), detail]);
    for network in &plan.networks {
        row(
            "network",
            &network.name,
            if network.external { "external (must exist)".into() } else { network.subnets.join(", ") },
        );
    }
    for volume in &plan.volumes {
        let from = volume.filled_from.as_ref().map(|folder| format!("initialized from {folder}"));
        row("volume", &volume.name, from.unwrap_or_default());
    }
    for secret in &plan.secrets {
        row("secret", &secret.name, if secret.external { "external (must exist)".into() } else { String::new() });
    }
    for (at, build) in plan.builds.iter().enumerate() {
        if plan.builds[..at].iter().any(|earlier| earlier.image == build.image) {
            continue;
        }
        let pulled = build.pulled.as_ref().map(|name| format!("{name}, or ")).unwrap_or_default();
        row("image", &build.image, format!("{pulled}built from {}", build.context));
    }
    for service in &plan.services {
        let machines = match service.every_node {
            true => "1 machine per node".to_owned(),
            false => count(service.replicas as usize, "machine"),
        };
        let ports = service.machine.publish.iter().map(|port| format!(", {port}"));
        row(
            "service",
            &service.name,
            format!("{machines}, image {}{}", service.machine.image, ports.collect::<String>()),
        );
    }
    output::format_table(&["kind", "name", "details"], &rows)
}
