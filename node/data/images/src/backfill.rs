//! Reports this node's CPU architecture. The leader then completes the images: it records the architecture of older
//! ones, and pulls the variants that a new node needs or that an interrupted pull has left out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{ImageVariants, Name, VariantPulls};
use fabric::{Code, Digest, Refusal};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use raft_store::command::{Actor, Command};
use raft_store::state::{ImageUser, State, Topic};
use smartnode_cluster::sleep_or_shutdown;
use smartnode_image_store::images::service::{Credentials, PullRequest, Reference, RegistryPolicy};
use tokio::time::Instant;

use crate::mirrors::PullReport;
use crate::service::ImageService;

const REPORT_RETRY_DELAY: Duration = Duration::from_secs(1);
const PASS_INTERVAL: Duration = Duration::from_secs(5);
/// Also the time that a client's pull gets to add the variants itself.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(60);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);
/// Each tenant has one task, so that a slow registry delays only its own images.
const TENANTS_MAX: usize = 16;

type ImageKey = (Name, Digest);

/// The incomplete images, each with the time of its next attempt and the delay after that one.
#[derive(Default)]
struct Backlog {
    images: BTreeMap<ImageKey, (Instant, Duration)>,
    architectures: BTreeSet<String>,
}

fn needs_pull(variants: &ImageVariants, architectures: &BTreeSet<String>) -> bool {
    let is_hopeless = |name: &str| variants.missing.iter().any(|it| it.is_permanent && it.architecture == name);
    variants.pulls != VariantPulls::Never
        && architectures.iter().any(|name| variants.digest_for(name).is_none() && !is_hopeless(name))
}

impl Backlog {
    fn update(&mut self, state: &State, referenced: impl Iterator<Item = ImageKey>, now: Instant) {
        let before = std::mem::take(self);
        self.architectures = state.architectures();
        for key in referenced {
            let delay = match state.image_variants.get(&key) {
                Some(variants) if !needs_pull(variants, &self.architectures) => continue,
                Some(_) if before.architectures == self.architectures => RETRY_DELAY_MIN,
                _ => Duration::ZERO,
            };
            let attempt = before.images.get(&key).copied().unwrap_or((now + delay, RETRY_DELAY_MIN));
            self.images.insert(key, attempt);
        }
    }

    /// The due images of tenants that are not `busy`. Schedules their next attempt.
    fn take_due(&mut self, busy: &BTreeSet<Name>, now: Instant) -> BTreeMap<Name, Vec<Digest>> {
        let mut due = BTreeMap::<Name, Vec<Digest>>::new();
        for ((tenant, image), (at, delay)) in &mut self.images {
            let has_slot = due.contains_key(tenant) || busy.len() + due.len() < TENANTS_MAX;
            if *at <= now && has_slot && !busy.contains(tenant) {
                (*at, *delay) = (now + *delay, RETRY_DELAY_MAX.min(*delay * 2));
                due.entry(tenant.clone()).or_default().push(*image);
            }
        }
        due
    }
}

pub(crate) async fn run(service: Arc<ImageService>) {
    let Some(architecture) = service.architecture() else { return };
    let work = async {
        report_architecture(&service, architecture).await;
        complete_images(&service).await;
    };
    service.cluster.unless_shutdown(work).await;
}

async fn report_architecture(service: &ImageService, architecture: &str) {
    let (cluster, me) = (&service.cluster, service.cluster.me());
    // A worker cannot read the record, so it reports once per start.
    while !cluster.ledger().read(|state| state.architecture_of(me) == Some(architecture)) {
        if cluster.ledger().linearizable().await.is_ok() {
            match cluster.submit(Command::set_architecture(me, architecture)).await {
                Ok(_) => return,
                Err(refusal) if [Code::Invalid, Code::Denied].contains(&refusal.code) => {
                    tracing::warn!(reason = %refusal, "failed to report this node's CPU architecture");
                    return;
                }
                Err(_) => {}
            }
        }
        tokio::time::sleep(REPORT_RETRY_DELAY).await;
    }
}

async fn complete_images(service: &ImageService) {
    let (cluster, ledger) = (&service.cluster, service.cluster.ledger());
    let (mut backlog, mut checked) = (Backlog::default(), None);
    let (mut tasks, mut busy) = (FuturesUnordered::new(), BTreeSet::<Name>::new());
    loop {
        if ledger.status().leader == Some(cluster.me()) {
            let revision = Some(ledger.revision(&[Topic::Images, Topic::ImageUse, Topic::Nodes]));
            if revision != checked {
                checked = revision;
                // These two kinds of use include the variants themselves.
                let mut uses = ledger.image_uses();
                uses.retain(|it| !matches!(it.user, ImageUser::Machine | ImageUser::Variant));
                let (named, state) = (uses.into_iter().map(|it| (it.tenant, it.digest)), ledger.read(State::clone));
                backlog.update(&state, named.chain(state.machine_images().cloned()), Instant::now());
            }
            for (tenant, images) in backlog.take_due(&busy, Instant::now()) {
                busy.insert(tenant.clone());
                tasks.push(complete_tenant(service, tenant, images));
            }
        }
        tokio::select! {
            biased;
            Some(tenant) = tasks.next() => {
                busy.remove(&tenant);
            }
            is_running = sleep_or_shutdown(cluster, PASS_INTERVAL) => if !is_running { return },
        }
    }
}

async fn complete_tenant(service: &ImageService, tenant: Name, images: Vec<Digest>) -> Name {
    // Placement needs the architectures, so they do not wait for downloads.
    for image in &images {
        service.record_architecture(&tenant, *image).await;
    }
    for image in images {
        if let Err(refusal) = pull_variants(service, &tenant, image).await {
            tracing::warn!(%tenant, %image, reason = %refusal, "failed to add a variant to an image");
        }
    }
    tenant
}

async fn pull_variants(service: &ImageService, tenant: &Name, image: Digest) -> Result<(), Refusal> {
    let cluster = &service.cluster;
    let architectures = cluster.ledger().read(State::architectures);
    let variants = service.variants_of(tenant, image).filter(|it| needs_pull(it, &architectures));
    let (actor, policy) = match variants.map(|it| it.pulls) {
        None => return Ok(()),
        Some(VariantPulls::AsOperator) => (Actor::system(cluster.me()), RegistryPolicy::Any),
        Some(_) => {
            (Actor { tenant: Some(tenant.clone()), ..Actor::system(cluster.me()) }, service.tenant_egress(tenant))
        }
    };
    // The digest covers the origin, so a tenant cannot redirect an operator's pull.
    let details = service.store.inspect_local_or_remote(image, cluster.image_sources(image)).await?;
    let origin = details.origin.unwrap_or_default();
    let reference = origin.reference.parse::<Reference>().map_err(|it| Refusal::new(Code::Invalid, it.to_string()))?;
    let credentials = service.credentials(tenant, &reference, Credentials::Anonymous).await?;
    let reusable = Some(service.images_used_by(tenant));
    let request =
        PullRequest { reference, location: None, credentials, platform: None, policy, reusable, has_fallback: false };
    let report = PullReport::unobserved();
    service.pull_other_variants(&actor, (tenant, image), (&request, &origin.resolved_digest), &report).await
}
