//! Admin API for images: built from host files, pulled from registries, or imported and exported as archives.
//!
//! Registry credentials come with a request or from the tenant's stored logins, and are sent only to that registry. They
//! never appear in operations, events or the audit log.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use fabric::model::{ImageRecord, ImageSource, Name, VariantPulls};
use fabric::{Code, Digest, NodeId, Refusal, human};
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use raft_store::command::{Actor, Command, ImageAction, ImageContent, Outcome};
use raft_store::state::registry::manifest_repository;
use smartnode_api::handler::*;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    self, InspectedImage, List, PrefetchImage, PruneImages, PrunedImages, PullImage, RegistryLogin, SetRegistryLogin,
    SourceLayer, StoredRegistryLogin,
};
use smartnode_cluster::{IdempotentRequest, Progress, find_node};
use smartnode_image_store::images::service::{
    Credentials, ImageDetails, ImportOptions, Platform, Progress as PullProgress, ProgressFn, PullRequest, Reference,
    RegistryPolicy,
};
use tokio::sync::watch;

use crate::pruning::image_command;
use crate::reserved::check_may_write;
use crate::service::ImageService;
use crate::variants::architectures_view;
use crate::{distribution, logins, mirrors, registry};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of nodes that prefetch an image at the same time.
const PREFETCH_CONCURRENCY: usize = 16;
/// Maximum failed nodes listed in an operation's error.
const NAMED_FAILURES_MAX: usize = 8;

/// The result of background work that outlives its request.
type TaskResult<T> = std::result::Result<T, Refusal>;

/// A pull request, with the tenant and name under which the image will be registered.
struct PullJob {
    actor: Actor,
    tenant: Name,
    name: Name,
    pull: PullRequest,
}

/// Parses an image reference from a request.
pub fn parse_reference(text: &str) -> Result<Reference> {
    if text.len() > smartnode_api_types::limits::REFERENCE_BYTES_MAX {
        return Err(Failure::invalid("reference", text, "at most 512 bytes"));
    }
    text.parse().map_err(|error: smartnode_image_store::registry::ReferenceError| {
        Refusal::new(Code::Invalid, error.to_string())
            .field("reference", text)
            .hint("use an image reference such as nginx:1.27")
            .into()
    })
}

pub(crate) fn parse_platform(text: Option<&str>) -> Result<Option<Platform>> {
    text.map(|text| text.parse::<Platform>().map_err(|error| Failure::malformed("platform", text, error.to_string())))
        .transpose()
}

fn to_credentials(login: RegistryLogin) -> Credentials {
    match login {
        RegistryLogin { identity_token: Some(token), .. } => Credentials::IdentityToken(token),
        RegistryLogin { user: None, password: None, .. } => Credentials::Anonymous,
        RegistryLogin { user, password, .. } => {
            Credentials::Password { user: user.unwrap_or_default(), password: password.unwrap_or_default() }
        }
    }
}

/// Whether a service-scoped token may pull an image under `name`. The name must be derived from the reference, or
/// already point to the same reference. Otherwise the token could overwrite an image that other services use.
fn may_pull_as(name: &Name, reference: &Reference, existing: Option<&ImageRecord>) -> bool {
    *name == reference.ledger_name()
        || existing.is_some_and(|existing| existing.source.reference == reference.to_string())
}

/// A pull's progress as text and in thousandths.
fn pull_progress(PullProgress { bytes_done, bytes_total }: PullProgress) -> (String, u32) {
    let done = human::bytes(bytes_done);
    match bytes_done.saturating_mul(1000).checked_div(bytes_total) {
        Some(permille) => (format!("{done} of {}", human::bytes(bytes_total)), permille.min(1000) as u32),
        None => ("contacting the registry".to_owned(), 0),
    }
}

/// An image with its details, as the API shows it.
fn inspect_view(view: ImageView, details: ImageDetails) -> InspectedImage {
    let config = details.config;
    let variant = if config.variant.is_empty() { String::new() } else { format!("/{}", config.variant) };
    InspectedImage {
        image: view.into(),
        entries: details.entries as u64,
        config: types::ImageConfig {
            platform: format!("{}/{}{variant}", config.os, config.architecture),
            entrypoint: config.entrypoint,
            cmd: config.cmd,
            env: config.env.into_iter().collect(),
            workdir: config.workdir,
            user: config.user,
            stop_signal: config.stop_signal,
            exposed_ports: config.exposed_ports,
            volumes: config.volumes,
            health_check: config.health_check.map(|check| check.test).unwrap_or_default(),
            labels: config.labels,
        },
        origin: details.origin.map(|origin| types::ImageOrigin {
            named: origin.resolved_digest,
            manifest: origin.manifest,
            config: origin.config,
            layers: origin
                .layers
                .into_iter()
                .map(|layer| SourceLayer { digest: layer.digest, size_bytes: layer.size })
                .collect(),
            left_out: origin.skipped,
        }),
    }
}

/// The command that registers a pulled or imported image under a name.
pub(crate) fn register_command(tenant: &Name, name: &Name, details: &ImageDetails, content: ImageContent) -> Command {
    let origin = details.origin.clone().unwrap_or_default();
    let action = ImageAction::Register {
        content,
        size_bytes: details.size_bytes,
        reference: origin.reference,
        resolved_digest: origin.resolved_digest,
    };
    image_command(tenant, name, action)
}

impl ImageService {
    pub(crate) fn tenant_created_ms(&self, tenant: &Name) -> u64 {
        self.cluster.ledger().read(|state| state.tenants.get(tenant).map_or(0, |tenant| tenant.created_ms))
    }

    fn image_record(&self, tenant: &Name, name: &Name) -> Result<ImageRecord> {
        let key = (tenant.clone(), name.clone());
        let found = self.cluster.ledger().read(|state| state.images.get(&key).cloned());
        found.ok_or_else(|| Failure::not_found("image", name))
    }

    /// The image record after a write. After a dry run, or if the local replica is behind, it is built from the
    /// request.
    pub(crate) fn written_image(
        &self,
        write: &Write,
        outcome: &Outcome,
        (tenant, name): (&Name, Name),
        (digest, size_bytes): (Digest, u64),
    ) -> ImageRecord {
        let found = self.image_record(tenant, &name).ok().filter(|_| !write.dry_run);
        let found = found.map(|record| self.cluster.ledger().as_written(outcome, record));
        let created_ms = self.cluster.now_ms();
        let (tenant, source) = (tenant.clone(), ImageSource::default());
        found.unwrap_or(ImageRecord { tenant, name, digest, size_bytes, created_ms, revision: 0, source })
    }

    /// The registries that a node may contact for a caller: any for operators, otherwise those that the tenant is
    /// allowed.
    ///
    /// # Errors
    /// `denied` if the reference's registry is not allowed.
    fn allowed_registries(&self, caller: &Caller, tenant: &Name, reference: &Reference) -> Result<RegistryPolicy> {
        let policy = if caller.rights == Rights::Operator { RegistryPolicy::Any } else { self.tenant_egress(tenant) };
        let effective =
            if reference.api_url().starts_with("http://") { policy.for_plain_http() } else { policy.clone() };
        if effective.allows(&reference.host()) || self.is_pushed_reference(tenant, reference) {
            return Ok(policy);
        }
        let message = format!("tenant {tenant} is not allowed to access registry {}", reference.registry());
        let hint = format!(
            "use a public registry with TLS, or ask an operator to run `smartnode tenant update {tenant} --allow-egress \
                 SUBNET`"
        );
        Err(Failure::denied(message).hint(hint))
    }

    /// The images that a tenant has registered or runs. A pull may reuse local data only from these, so that it cannot
    /// expose another tenant's images.
    pub(crate) fn images_used_by(&self, tenant: &Name) -> BTreeSet<Digest> {
        self.cluster.ledger().read(|state| {
            let named = state.images_of(tenant).map(|image| image.digest);
            let running = state.machine_images().filter(|(owner, _)| owner == tenant).map(|(_, image)| *image);
            named.chain(running).flat_map(|image| state.variant_digests(tenant, image)).collect()
        })
    }

    /// Adds the nodes that have each image. Also returns the names of nodes that did not respond.
    async fn with_locations(&self, records: Vec<ImageRecord>) -> (Vec<ImageView>, Vec<Name>) {
        let variants =
            |it: &ImageRecord| self.cluster.ledger().read(|state| state.variant_digests(&it.tenant, it.digest));
        let digests: BTreeSet<Digest> = records.iter().flat_map(variants).collect();
        let (copies, unreachable) = distribution::locate_images(self, &digests).await;
        let views = records.into_iter().map(|record| {
            let nodes = variants(&record).into_iter().filter_map(|digest| copies.get(&digest)).flatten();
            let mut nodes: Vec<String> = nodes.map(|node| self.cluster.node_name(*node)).collect();
            nodes.sort();
            nodes.dedup();
            let architectures = self.cluster.ledger().read(|state| architectures_view(state, &record));
            ImageView { record, nodes, architectures }
        });
        let unreachable = unreachable.into_iter().filter_map(|node| self.cluster.node_name(node).parse().ok());
        (views.collect(), unreachable.collect())
    }

    async fn pull_with_progress(self: Arc<Self>, job: PullJob, progress: Progress) {
        let (sender, mut updates) = watch::channel(PullProgress { bytes_done: 0, bytes_total: 0 });
        let on_progress: ProgressFn = Arc::new(move |now| {
            sender.send_replace(now);
        });
        let report = mirrors::PullReport::new(on_progress);
        let reporting = async {
            while updates.changed().await.is_ok() {
                let (message, permille) = pull_progress(*updates.borrow_and_update());
                progress.set_phase(&message, permille);
                tokio::time::sleep(PROGRESS_INTERVAL).await;
            }
            std::future::pending::<Infallible>().await
        };
        let pulled = tokio::select! {
            biased;
            () = progress.cancelled.cancelled() => Err(Refusal::new(Code::Cancelled, "the pull was cancelled")),
            pulled = Box::pin(self.pull_all_variants(job, &report)) => pulled,
            never = reporting => match never {},
        };
        if let Some(note) = report.fallback_note.get() {
            progress.add_note(note.clone());
        }
        progress.finish(pulled);
    }

    async fn pull_all_variants(&self, mut job: PullJob, report: &mirrors::PullReport) -> TaskResult<()> {
        // A login may have just been stored, or the image pruned, through another node.
        self.cluster.ledger().linearizable().await?;
        if self.is_pushed_reference(&job.tenant, &job.pull.reference) {
            return self.pull_pushed(&job.actor, &job.name, &job.pull).await;
        }
        job.pull.credentials = self.credentials(&job.tenant, &job.pull.reference, job.pull.credentials.clone()).await?;
        let (image, index) = self.pull_and_register(&job, report).await?;
        let PullJob { actor, tenant, pull, .. } = &job;
        if pull.platform.is_some() {
            return self.describe(tenant, image, Some(VariantPulls::Never)).await;
        }
        let pulls = if pull.policy == RegistryPolicy::Any { VariantPulls::AsOperator } else { VariantPulls::AsTenant };
        self.describe(tenant, image, Some(pulls)).await?;
        self.pull_other_variants(actor, (tenant, image), (pull, &index), report).await
    }

    /// Returns the image's digest, and the digest that its reference has in the registry.
    async fn pull_and_register(
        &self,
        PullJob { actor, tenant, name, pull }: &PullJob,
        report: &mirrors::PullReport,
    ) -> TaskResult<(Digest, String)> {
        let text = pull.reference.to_string();
        let existing = self.image_record(tenant, name).ok().filter(|existing| existing.source.reference == text);
        if let Some(existing) = existing.as_ref().filter(|_| pull.platform.is_none())
            && self.resolve_in_registry(tenant, pull.clone(), report).await? == existing.source.named
            && self.is_stored(existing.digest).await
            && self.image_record(tenant, name).is_ok()
        {
            return Ok((existing.digest, existing.source.named.clone()));
        }
        let tenant_created_ms = self.tenant_created_ms(tenant);
        let details = self.pull_first_variant(tenant, pull, report).await?;
        let mut content = ImageContent { is_pulled: true, ..self.content_of(&details).await? };
        if let Some(existing) = existing
            && self.variants_of(tenant, existing.digest).is_none_or(|it| it.others.is_empty())
            && self.has_same_manifest(existing.digest, &details).await
        {
            // The multi-platform index changed, but this platform's manifest did not. Keep the old digest, so that
            // machines are not restarted.
            content.digest = existing.digest;
        }
        // During a long download, the tenant may have been deleted and another one created with the same name.
        self.cluster.ledger().linearizable().await?;
        if tenant_created_ms != 0 && self.tenant_created_ms(tenant) != tenant_created_ms {
            return Err(Refusal::new(Code::NotFound, format!("tenant {tenant} was deleted during the pull")));
        }
        let digest = content.digest;
        let command = register_command(tenant, name, &details, content);
        self.write_within_limits(actor, command).await?;
        Ok((digest, details.origin.unwrap_or_default().resolved_digest))
    }

    /// Whether a node has the image. After a cluster restore, the ledger can name images that none has.
    async fn is_stored(&self, digest: Digest) -> bool {
        self.store.inspect_local_or_remote(digest, self.cluster.image_sources(digest)).await.is_ok()
    }

    async fn has_same_manifest(&self, existing: Digest, fresh: &ImageDetails) -> bool {
        let Some(fresh) = fresh.origin.as_ref().filter(|origin| !origin.manifest.is_empty()) else { return false };
        let old = self.store.inspect_local_or_remote(existing, self.cluster.image_sources(existing)).await;
        old.is_ok_and(|old| old.origin.is_some_and(|old| old.manifest == fresh.manifest))
    }

    /// Resolves the nodes to prefetch to. If `named` is empty, uses all live nodes that can run the tenant's machines,
    /// or only the voters among them if the tenant is restricted.
    fn prefetch_targets(&self, tenant: &Name, named: &[String]) -> Result<Vec<NodeId>> {
        if !named.is_empty() {
            return named.iter().map(|node| find_node(&self.cluster, node).map(|node| node.id)).collect();
        }
        let alive = self.cluster.membership().active();
        Ok(self.cluster.ledger().read(|state| {
            let is_restricted = state.bounds_of(tenant).is_some_and(|bounds| bounds.is_restricted);
            let eligible =
                state.nodes.values().filter(|node| node.capacity.memory_bytes > 0 && state.is_in_pool(node.id, tenant));
            let eligible =
                eligible.filter(|node| !is_restricted || node.role == fabric::model::Role::Voter).map(|node| node.id);
            eligible.filter(|node| *node == self.cluster.me() || alive.contains_key(node)).collect()
        }))
    }

    /// Prefetches an image on a few nodes at a time, so that finished nodes can serve it to the others.
    async fn distribute_image(&self, nodes: Vec<(NodeId, Digest)>, progress: &Progress) -> TaskResult<()> {
        let (total, mut done, mut failures) = (nodes.len(), 0, Vec::new());
        let fetches =
            stream::iter(nodes).map(|(node, digest)| async move { (node, self.prefetch_on(node, digest).await) });
        let mut fetches = std::pin::pin!(fetches.buffer_unordered(PREFETCH_CONCURRENCY));
        while let Some((node, fetched)) = fetches.next().await {
            done += 1;
            progress.set_phase(&format!("{done} of {}", human::count(total, "node")), (done * 1000 / total) as u32);
            failures.extend(fetched.err().map(|refusal| (self.cluster.node_name(node), refusal)));
        }
        let Some((_, first)) = failures.first() else { return Ok(()) };
        let messages =
            failures.iter().take(NAMED_FAILURES_MAX).map(|(node, refusal)| format!("{node}: {}", refusal.message));
        Err(Refusal { message: messages.collect::<Vec<_>>().join("; "), ..first.clone() })
    }
}

impl ImageService {
    /// Packs this host's binaries and files, with their libraries, into an image.
    pub async fn image_from_host(
        &self,
        write: &Write,
        tenant: &Name,
        name: Name,
        paths: Vec<String>,
    ) -> Result<ImageRecord> {
        if !matches!(write.caller.rights, Rights::Operator) {
            return Err(Failure::denied("only operators can create an image from host files")
                .hint("run the command as root on a voter"));
        }
        let packed = self.store.pack(paths, write.dry_run).await?;
        let command = Command::PutImage {
            tenant: tenant.clone(),
            name: name.clone(),
            digest: packed.digest,
            size_bytes: packed.size_bytes,
            expected_revision: write.if_revision,
        };
        let outcome = self.requests.write(write, command).await?;
        if !write.dry_run {
            self.record_architecture(tenant, packed.digest).await;
        }
        Ok(self.written_image(write, &outcome, (tenant, name), (packed.digest, packed.size_bytes)))
    }

    /// Lists a tenant's images, sorted by name. `reference` filters by local name or registry reference.
    pub async fn list_images(
        &self,
        read: &Read,
        tenant: &Name,
        query: &Query,
        wanted: Option<&str>,
    ) -> Result<Page<ImageView>> {
        self.requests.prepare_read(read).await?;
        self.requests.check_tenant(tenant)?;
        let reference = wanted.map(parse_reference).transpose()?;
        // The image of a pushed tag has only its name after a restore.
        let pushed = reference.as_ref().filter(|it| self.is_pushed_reference(tenant, it)).map(Reference::ledger_name);
        let built = reference.as_ref().and_then(Reference::as_build_tag);
        let full = reference.map(|reference| reference.to_string());
        let own: Vec<ImageRecord> = self.cluster.ledger().read(|state| {
            let is_wanted = |image: &&ImageRecord| {
                wanted.is_none_or(|name| image.name.as_str() == name)
                    || full.as_ref().is_some_and(|full| image.source.reference == *full)
                    || pushed.as_ref() == Some(&image.name)
                    || built.as_ref().is_some_and(|(name, own)| *name == image.name && *own == image.source.reference)
            };
            let remaining = raft_store::state::entries_after(&state.images, tenant, query.cursor());
            remaining.filter(is_wanted).take(query.limit + 1).cloned().collect()
        });
        let page = self.requests.paginate(query, own.into_iter().map(|image| (image.name.to_string(), image)));
        let (items, unreachable) = self.with_locations(page.items).await;
        let (more, staleness_ms, partial) = (page.has_more, page.staleness_ms, page.partial);
        Ok(Page { items, has_more: more, staleness_ms, unreachable, partial })
    }

    /// One image, with its configuration and its origin.
    pub async fn image(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<InspectedImage>> {
        self.requests.prepare_read(read).await?;
        let age = self.requests.read_age();
        let record = self.image_record(tenant, name)?;
        let details =
            self.store.inspect_local_or_remote(record.digest, self.cluster.image_sources(record.digest)).await?;
        let (mut views, unreachable) = self.with_locations(vec![record]).await;
        let view = views.pop().ok_or_else(|| Failure::not_found("image", name))?;
        Ok(One { unreachable, staleness_ms: age.ms(), ..self.requests.single_item(inspect_view(view, details)) })
    }

    /// Pulls an image from its registry and gives it this name.
    pub async fn pull_image(
        &self,
        write: &Write,
        tenant: &Name,
        name: &Name,
        params: PullImage,
    ) -> Result<OperationView> {
        self.requests.check_tenant(tenant)?;
        check_may_write(&write.caller, name)?;
        let text = match params.reference {
            Some(text) => text,
            None => self.image_record(tenant, name)?.source.reference,
        };
        if text.is_empty() {
            let detail = format!("image {name} was not pulled from a registry");
            return Err(Refusal::new(Code::Invalid, detail)
                .field("reference", "")
                .hint("specify the image reference to pull")
                .into());
        }
        let reference = parse_reference(&text)?;
        let policy = self.allowed_registries(&write.caller, tenant, &reference)?;
        if !write.caller.services.is_empty()
            && !may_pull_as(name, &reference, self.image_record(tenant, name).ok().as_ref())
        {
            let detail =
                format!("{} is limited to specific services and cannot set a custom image name", write.caller.subject);
            return Err(Failure::denied(detail)
                .hint(format!("pull the image under its default name, {}", reference.ledger_name())));
        }
        let platform = parse_platform(params.platform.as_deref())?;
        let actor = self.requests.actor(&write.caller)?;
        let detail = ["pull", tenant.as_str(), name.as_str(), &text];
        let request = write.idempotency.map(|key| IdempotentRequest::new(&write.caller.subject, key, &detail));
        let subject = reference.short_name();
        let own = Some(self.images_used_by(tenant));
        let pull = PullRequest {
            has_fallback: false,
            reference,
            location: None,
            credentials: to_credentials(params.login),
            platform,
            policy,
            reusable: own,
        };
        self.requests.throttle_write(&write.caller).await?;
        let job = PullJob { actor, tenant: tenant.clone(), name: name.clone(), pull };
        let service = self.to_arc();
        self.requests.spawn_operation((write, request), ("pull", Some(tenant), subject.as_str()), |progress| {
            service.pull_with_progress(job, progress)
        })
    }

    /// Checks whether the image's tag now refers to a different image in its registry.
    pub async fn check_image(
        &self,
        read: &Read,
        tenant: &Name,
        name: &Name,
        login: RegistryLogin,
    ) -> Result<types::Image> {
        self.requests.prepare_read(read).await?;
        let record = self.image_record(tenant, name)?;
        if record.source.named.is_empty() || manifest_repository(&record).is_some() {
            let message = format!("image {name} was not pulled from a registry");
            return Err(Refusal::new(Code::Conflict, message).hint("smartnode image pull").into());
        }
        let reference = parse_reference(&record.source.reference)?;
        if self.is_pushed_reference(tenant, &reference) {
            let has_update = self.resolve_pushed(&reference)? != record.source.named;
            return Ok(types::Image { update_available: Some(has_update), ..record.into() });
        }
        let policy = self.allowed_registries(&read.caller, tenant, &reference)?;
        let credentials = self.credentials(tenant, &reference, to_credentials(login)).await?;
        let pull = PullRequest {
            reference,
            location: None,
            credentials,
            platform: None,
            policy,
            reusable: None,
            has_fallback: false,
        };
        let has_update =
            self.resolve_in_registry(tenant, pull, &mirrors::PullReport::unobserved()).await? != record.source.named;
        Ok(types::Image { update_available: Some(has_update), ..record.into() })
    }

    /// Creates an image from an archive.
    pub async fn import_image(
        &self,
        write: &Write,
        tenant: &Name,
        params: ImportImage,
        archive: Archive,
    ) -> Result<ImageRecord> {
        let platform = parse_platform(params.platform.as_deref())?;
        let options = ImportOptions { name: params.image, platform, ..ImportOptions::default() };
        self.import_archive(write, (tenant, params.name), options, archive).await
    }

    /// Streams an image as an archive. An error aborts the stream.
    pub async fn export_image(
        &self,
        read: &Read,
        tenant: &Name,
        name: &Name,
    ) -> Result<BoxStream<'static, io::Result<Bytes>>> {
        self.requests.prepare_read(read).await?;
        let record = self.image_record(tenant, name)?;
        Ok(distribution::open_archive(self, record.digest).await?)
    }

    /// Deletes an image that no machine uses.
    pub async fn delete_image(&self, write: &Write, tenant: &Name, name: &Name) -> Result<()> {
        let expected_revision = write.if_revision;
        let command = Command::DeleteImage { tenant: tenant.clone(), name: name.clone(), expected_revision };
        self.requests.write(write, command).await.map(drop)
    }
}

pub(crate) fn routes(handle: &Weak<ImageService>) -> Vec<Route> {
    let mut routes = vec![
        bind_method(ops::AddImageVariant, handle, ImageService::add_image_variant),
        bind_method(ops::PrefetchImage, handle, ImageService::prefetch_image),
        bind_method(ops::PruneImages, handle, ImageService::prune_images),
        bind_method(ops::ListRegistryLogins, handle, ImageService::list_registry_logins),
        bind_method(ops::SetRegistryLogin, handle, ImageService::set_registry_login),
        bind_method(ops::DeleteRegistryLogin, handle, ImageService::delete_registry_login),
    ];
    routes.extend(mirrors::routes(handle));
    routes.extend(registry::routes(handle));
    routes
}

impl ImageService {
    async fn add_image_variant(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(request): JsonBody<types::AddImageVariant>,
    ) -> Result<Json<types::Image>> {
        let (tenant, name) = &api.authorize_resource(&write.caller, "image", &path)?;
        check_may_write(&write.caller, name)?;
        let from = types::parse_name("from", &request.from)?;
        self.cluster.ledger().linearizable().await?;
        let (record, variant) = (self.image_record(tenant, name)?, self.image_record(tenant, &from)?);
        if write.if_revision.is_some_and(|revision| revision != record.revision) {
            return Err(Failure::new(Code::Revision, format!("image {name} has changed")));
        }
        if record.digest == variant.digest {
            return Err(Failure::invalid("from", &from, "an image for another CPU architecture"));
        }
        self.describe(tenant, record.digest, None).await?;
        let command = self.variant_command(tenant, record.digest, variant.digest).await?;
        self.requests.write(&write, command).await?;
        let architectures = self.cluster.ledger().read(|state| architectures_view(state, &record));
        Ok(Json(types::Image { architectures, ..record.into() }))
    }

    async fn prefetch_image(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        path: ResourcePath,
        JsonBody(request): JsonBody<PrefetchImage>,
    ) -> Result<Accepted> {
        let (tenant, name) = &api.authorize_resource(&write.caller, "image", &path)?;
        check_node_choice(&write.caller, !request.nodes.is_empty())?;
        let (digest, nodes) = (self.image_record(tenant, name)?.digest, self.prefetch_targets(tenant, &request.nodes)?);
        let nodes: Vec<(NodeId, Digest)> = self.cluster.ledger().read(|state| {
            let variant = |node| state.variants_of(tenant, digest)?.digest_for(state.architecture_of(node)?);
            nodes.iter().map(|node| (*node, variant(*node).unwrap_or(digest))).collect()
        });
        let service = self.to_arc();
        let operation = self.requests.spawn_operation(
            (&write, None),
            ("prefetch", Some(tenant), name.as_str()),
            move |progress| async move {
                let result = tokio::select! {
                    biased;
                    () = progress.cancelled.cancelled() => Err(Refusal::new(Code::Cancelled, "the prefetch was cancelled")),
                    result = service.distribute_image(nodes, &progress) => result,
                };
                progress.finish(result);
            },
        )?;
        Ok(Accepted(operation.into()))
    }

    async fn prune_images(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        tenant: TenantPath,
        JsonBody(request): JsonBody<PruneImages>,
    ) -> Result<Json<PrunedImages>> {
        let tenant = &api.authorize_tenant(&write.caller, &tenant)?;
        self.prune(&write, tenant, request).await.map(Json)
    }

    async fn list_registry_logins(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        query: Query,
        tenant: TenantPath,
    ) -> Result<Json<List<StoredRegistryLogin>>> {
        let tenant = &api.authorize_tenant(&read.caller, &tenant)?;
        self.requests.prepare_read(&read).await?;
        self.requests.check_tenant(tenant)?;
        let page =
            self.requests.paginate(&query, self.cluster.ledger().read(|state| logins::list(state, tenant)).into_iter());
        Ok(Json(List::from_page(page, |login| login.registry.clone())))
    }

    async fn set_registry_login(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        ResourcePath(tenant, registry): ResourcePath,
        JsonBody(login): JsonBody<SetRegistryLogin>,
    ) -> Result<StatusCode> {
        let tenant = &api.authorize_tenant(&write.caller, &tenant)?;
        self.store_login(&write, (tenant, &registry), Some(login)).await?;
        Ok(StatusCode::NO_CONTENT)
    }

    async fn delete_registry_login(
        self: Arc<Self>,
        api: ApiState,
        write: Write,
        ResourcePath(tenant, registry): ResourcePath,
    ) -> Result<StatusCode> {
        let tenant = &api.authorize_tenant(&write.caller, &tenant)?;
        self.store_login(&write, (tenant, &registry), None).await?;
        Ok(StatusCode::NO_CONTENT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_token_cannot_replace_other_images() {
        let reference: Reference = "registry.example.org/web:2".parse().unwrap();
        let image = |name: Name, reference: &str| {
            let source = ImageSource { reference: reference.into(), ..ImageSource::default() };
            let (tenant, digest) = ("acme".parse().unwrap(), Digest::default());
            ImageRecord { tenant, name, digest, size_bytes: 1, created_ms: 1, revision: 1, source }
        };
        let db: Name = "db".parse().unwrap();
        assert!(may_pull_as(&reference.ledger_name(), &reference, None));
        assert!(!may_pull_as(&db, &reference, None));
        assert!(!may_pull_as(&db, &reference, Some(&image(db.clone(), "docker.io/library/postgres:17"))));
        assert!(may_pull_as(&db, &reference, Some(&image(db.clone(), "registry.example.org/web:2"))));
    }

    #[test]
    fn pull_progress_shows_bytes_and_permille() {
        let progress = |bytes_done, bytes_total| pull_progress(PullProgress { bytes_done, bytes_total });
        assert_eq!(progress(0, 0), ("contacting the registry".to_owned(), 0));
        assert_eq!(progress(12 << 20, 80 << 20), ("12 MiB of 80 MiB".to_owned(), 150));
    }

    #[test]
    fn registry_login_converts_to_credentials() {
        let login = |user: Option<&str>, password: Option<&str>, token: Option<&str>| {
            to_credentials(RegistryLogin {
                user: user.map(Into::into),
                password: password.map(Into::into),
                identity_token: token.map(Into::into),
            })
        };
        assert_eq!(login(None, None, None), Credentials::Anonymous);
        assert_eq!(login(None, None, Some("t")), Credentials::IdentityToken("t".into()));
        let expected = Credentials::Password { user: "me".into(), password: String::new() };
        assert_eq!(login(Some("me"), None, None), expected);
    }
}
