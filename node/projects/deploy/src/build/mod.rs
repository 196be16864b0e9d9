//! Builds images in the cluster.
//!
//! The node that receives the request creates a *builder*: a capped machine with buildah and the project's cache
//! volume. It copies the context in, runs buildah, and imports the new layers. A Dockerfile controls
//! its builder, so the builder gets no credentials and sends no request.
//!
//! A build changes nothing but its cache until the import, so it is repeated and not resumed after a failure.

mod bases;
mod builders;
mod export;
mod plan;
mod session;

use std::sync::{Arc, Weak};
use std::time::Duration;

use fabric::model::{AccessRole, Desired, Name};
use fabric::{Code, human};
use smartnode_api::handler::*;
use smartnode_api_types::LAST_LINES_MARKER;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{BUILDER_IMAGE, BUILDING_PHASE, BuildImage, CopyFiles, Exec, RegistryLogin};
use smartnode_cluster::{IdempotentRequest, Progress};
use tokio::time::timeout;

pub(crate) use self::builders::expire;
use self::plan::BuildPlan;
use self::session::Session;
use crate::client::DeployJob;
use crate::deployer::Deployer;
use crate::node_context::NodeDeployContext;
use crate::output::last_lines;
use crate::project::images;

/// The builder of a tenant that has no [`BUILDER_IMAGE`].
const DEFAULT_BUILDER: &str = "quay.io/buildah/stable:latest";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a failed build waits for the end of its log.
const LOG_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn routes(handle: &Weak<Deployer>) -> Vec<Route> {
    vec![
        bind_method(ops::BuildImage, handle, Deployer::build_image),
        bind_method(ops::DeleteBuilder, handle, Deployer::delete_builder),
    ]
}

impl Deployer {
    async fn build_image(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        BulkBody(request): BulkBody<BuildImage>,
    ) -> Result<Accepted> {
        let (tenant, image) = api.authorize_resource(&write.caller, "image", &path)?;
        // The build itself runs with a member's role.
        smartnode_images::check_may_write(&write.caller, &image)?;
        self.requests.prepare_read(&Read { caller: write.caller.clone(), linearizable: true }).await?;
        self.requests.check_tenant(&tenant)?;
        self.cluster.ledger().read(|state| state.check_builds(&tenant))?;
        let architectures = self.cluster.ledger().read(|state| Vec::from_iter(state.architectures()));
        let mut plan = BuildPlan::new(image.clone(), &request, &architectures)?;
        let body = crate::client::to_json(&request).to_string();
        let detail = ["build", tenant.as_str(), image.as_str(), &body];
        let repeated = write.idempotency.map(|key| IdempotentRequest::new(&write.caller.subject, key, &detail));
        let (deployer, caller, owner) = (self.clone(), write.caller.clone(), tenant.clone());
        let work = |progress: Progress| async move {
            deployer.avoid_dead_builder(&owner, &mut plan, &progress);
            let outcome = deployer.run_build(&caller, &owner, &plan, &progress).await;
            progress.finish(outcome.map_err(|failure| *failure.refusal));
        };
        let started = self.requests.spawn_operation((&write, repeated), ("build", Some(&tenant), image.as_str()), work);
        Ok(Accepted(started?.into()))
    }

    async fn run_build(&self, caller: &Caller, tenant: &Name, plan: &BuildPlan, progress: &Progress) -> Result<()> {
        // A deployer may build, but could not create the builder and its cache.
        let role = if caller.role == AccessRole::Deployer { AccessRole::Member } else { caller.role };
        let (member, steps) = (Caller { role, ..caller.clone() }, Default::default());
        let context = NodeDeployContext::new(self, &member, tenant, Some((progress, &steps)))?;
        let build = Build { deployer: self, context, caller: member, tenant, plan, progress };
        let outcome = tokio::select! {
            biased;
            () = self.cluster.shutdown().cancelled() => {
                return Err(Failure::unreachable("the node that ran the build has stopped"));
            }
            failure = build.interruption(caller) => Err(failure),
            outcome = Box::pin(build.run()) => outcome,
        };
        let Some(builder) = build.own_builder() else { return outcome };
        self.set_builder_state(builder, Desired::Stopped).await;
        match outcome {
            Ok(()) => Ok(()),
            Err(failure) => Err(build.with_log(failure).await),
        }
    }
}

/// A running build.
struct Build<'a> {
    deployer: &'a Deployer,
    context: NodeDeployContext<'a>,
    caller: Caller,
    tenant: &'a Name,
    plan: &'a BuildPlan,
    progress: &'a Progress,
}

impl Build<'_> {
    fn job(&self) -> DeployJob<'_> {
        DeployJob { context: &self.context, timeout: self.plan.timeout }
    }

    async fn run(&self) -> Result<()> {
        let created = async { self.create_builder(&self.builder_image().await?).await };
        timeout(self.plan.timeout, created).await.map_err(|_| self.timed_out())??;
        let outcome = timeout(self.plan.timeout, self.run_steps()).await.map_err(|_| self.timed_out())?;
        outcome.map_err(|mut failure| {
            // A lost or drained node is the better explanation.
            if failure.refusal.code == Code::Unreachable || !self.is_builder_deleted() {
                return failure;
            }
            failure.refusal.message = format!("{}: builder {} was deleted", self.summary(), self.plan.builder);
            failure.hint("repeat the build")
        })
    }

    fn summary(&self) -> String {
        let tag = self.plan.reference.trim_start_matches("localhost/").trim_end_matches(":latest");
        format!("failed to build image {tag}")
    }

    fn timed_out(&self) -> Failure {
        let (limit, phase) = (human::duration(self.plan.timeout), self.progress.view().phase);
        Failure::new(Code::Timeout, format!("the build exceeded its time limit of {limit} (phase: {phase})"))
    }

    /// Returns once the build must not continue. `caller` has the role with which the build was requested.
    async fn interruption(&self, caller: &Caller) -> Failure {
        loop {
            if timeout(POLL_INTERVAL, self.progress.cancelled.cancelled()).await.is_ok() {
                return Failure::new(Code::Cancelled, "the build was cancelled");
            }
            if !self.deployer.auth.is_valid(caller).await {
                return Failure::new(Code::Unauthenticated, "the token that started this build is no longer valid");
            }
            if let Err(refusal) = self.deployer.cluster.ledger().read(|state| state.check_builds(self.tenant)) {
                return refusal.into();
            }
            if self.own_builder().is_some() && self.cache().is_some_and(|cache| cache.node == Liveness::Down) {
                return Failure::unreachable("the builder's node is down").hint("repeat the build");
            }
        }
    }

    async fn builder_image(&self) -> Result<String> {
        let job = self.job();
        for reference in [BUILDER_IMAGE, DEFAULT_BUILDER] {
            if let Some(image) = images::find(&job, reference).await? {
                return Ok(image.name);
            }
        }
        let pulled = images::pull(&job, DEFAULT_BUILDER, None, RegistryLogin::default()).await;
        pulled.map(|image| image.name).map_err(|failure| {
            failure.hint("to use a node's own buildah package, an operator can run: smartnode image create-builder")
        })
    }

    async fn run_steps(&self) -> Result<()> {
        let BuildPlan { builder, context, .. } = self.plan;
        self.progress.set_phase("starting the builder", 0);
        self.job().wait_running(builder.as_str()).await?;
        self.start("the cache cleanup", plan::prepare_command()).await?.wait().await?;
        if !context.is_empty() {
            let path = plan::CONTEXT_DIR.to_owned();
            let files = CopyFiles { path, into: true, unpack: true, ..CopyFiles::default() };
            let copied = self.context.copy_archive(builder.as_str(), files, context).await;
            copied.map_err(|failure| self.explain("failed to unpack the build context", failure))?;
        }
        let pulls =
            self.provide_bases().await.map_err(|failure| self.explain("failed to load a base image", failure))?;
        self.progress.set_phase(BUILDING_PHASE, 0);
        let built = self.start("buildah", self.plan.build_command(pulls)).await?.wait().await;
        built.map_err(|failure| self.explain(&self.summary(), failure))?;
        let record = self.export().await.map_err(|failure| self.explain("failed to export the image", failure))?;
        self.deployer.copy_image(self.tenant, record.digest).await;
        Ok(())
    }

    async fn start(&self, step: &'static str, command: Exec) -> Result<Session> {
        let read = Read { caller: self.caller.clone(), linearizable: false };
        Ok(Session::new(step, self.deployer.agent.exec(&read, self.tenant, &self.plan.builder, command).await?))
    }

    /// Names the caps in the failure of a step, since a command that reaches one may report only an exit code.
    fn explain(&self, summary: &str, mut failure: Failure) -> Failure {
        if self.is_drained() {
            return Failure::unreachable("a drain of the builder's node has ended the build").hint("repeat the build");
        }
        if failure.refusal.code == Code::Failed {
            let limits = self.plan.describe_limits(self.cache().map_or(0, |cache| cache.size_bytes));
            failure.refusal.message = format!("{summary} with {limits}: {}", failure.refusal.message);
        }
        failure
    }

    /// Appends the last lines of the builder's log, which is complete once the builder has stopped.
    async fn with_log(&self, mut failure: Failure) -> Failure {
        let (job, builder) = (self.job(), self.plan.builder.as_str());
        let read = async {
            let _ = job.wait_machine_stopped(builder).await;
            last_lines(&job, builder).await
        };
        let phase = self.progress.view().phase;
        let lines = timeout(LOG_TIMEOUT, read).await.unwrap_or_default();
        self.progress.set_phase(&phase, 0);
        if !lines.is_empty() {
            failure.refusal.message.push_str(&format!("\n\n{LAST_LINES_MARKER}the log of {builder}:{lines}"));
        }
        failure
    }
}
