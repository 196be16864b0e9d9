//! Removes unused images from the ledger: on request, by the retention rule, and when a new image would exceed a limit.
//!
//! Each decision is made on one copy of the state. The ledger rejects a removal if that copy is outdated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{ImageRecord, Name, folder_of_image};
use fabric::{Code, Refusal};
use raft_store::command::{Actor, Command, Envelope, ImageAction, ImageCommand, SettingCommand};
use raft_store::ledger::LedgerError;
use raft_store::state::registry::manifest_repository;
use raft_store::state::{EntryContext, State, Topic};
use smartnode_api_types::backend::Write;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{PruneImages, PrunedImages};
use smartnode_cluster::sleep_or_shutdown;
use tokio::time::Instant;

use crate::retention;
use crate::service::ImageService;

const PASS_INTERVAL: Duration = Duration::from_secs(10);
/// A prune request returns after this time, well before the client's timeout, and reports that images remain.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(5);
/// Clients build, import or pull images before they submit the deployment that needs them.
const DEFAULT_MIN_AGE_MS: u64 = 3_600_000;
/// Attempts to free space for one image while deployments change which images are needed.
const ATTEMPTS_MAX: usize = 4;

pub(crate) fn image_command(tenant: &Name, name: &Name, action: ImageAction) -> Command {
    Command::Image(Box::new(ImageCommand { tenant: tenant.clone(), name: name.clone(), action }))
}

fn prune_command(state: &State, image: &ImageRecord) -> Command {
    image_command(&image.tenant, &image.name, ImageAction::Prune { checked_at: state.settings.index })
}

fn simulate(state: &mut State, actor: &Actor, command: Command) -> Result<(), Refusal> {
    let entry = EntryContext { index: state.settings.index + 1, term: 0, at_ms: state.settings.at_ms };
    state.apply(entry, &Envelope { actor: actor.clone(), idempotency: None, at_ms: entry.at_ms, command }).map(drop)
}

pub(crate) fn is_limit(refusal: &Refusal) -> bool {
    refusal.code == Code::Quota || refusal.code == Code::Limit
}

impl ImageService {
    /// A tenant's images as (used, unused).
    fn split_by_use<'a>(&self, state: &'a State, tenant: &Name) -> (Vec<&'a ImageRecord>, Vec<&'a ImageRecord>) {
        let (mut used, mut unused) = (Vec::new(), Vec::new());
        let (running, deployed) = (state.images_in_use(tenant), self.deployed_images(state, tenant));
        for image in state.images_of(tenant) {
            let is_deployed = deployed.as_ref().is_none_or(|deployed| deployed.contains(&image.name));
            if is_deployed || running.contains(&image.name) { used.push(image) } else { unused.push(image) }
        }
        (used, unused)
    }

    /// Removes an image that is unused in `state`. Returns false if that state is outdated.
    async fn remove_unused(&self, actor: Actor, state: &State, image: &ImageRecord) -> Result<bool, LedgerError> {
        match self.cluster.ledger().write(actor, None, prune_command(state, image)).await {
            Ok(applied) => {
                self.cluster.catch_up(applied.index).await;
                Ok(true)
            }
            Err(LedgerError::Refused(refusal))
                if [Code::Revision, Code::InUse, Code::NotFound].contains(&refusal.code) =>
            {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Removes a tenant's unused pulled images and untagged manifests, and with `all` the other unused ones too.
    pub async fn prune(
        &self,
        write: &Write,
        tenant: &Name,
        PruneImages { all, min_age_ms }: PruneImages,
    ) -> Result<PrunedImages, Failure> {
        let (actor, deadline) = (self.requests.actor(&write.caller)?, Instant::now() + REQUEST_TIME_MAX);
        self.requests.throttle_write(&write.caller).await?;
        self.cluster.ledger().linearizable().await?;
        self.requests.check_tenant(tenant)?;
        let state = self.cluster.ledger().read(State::clone);
        let (mut removed, mut more) = (BTreeSet::<Name>::new(), false);
        let (_, mut unused) = self.split_by_use(&state, tenant);
        unused.retain(|image| all || image.source.pulled || manifest_repository(image).is_some());
        let (unused_count, now_ms) = (unused.len(), self.cluster.now_ms());
        unused.retain(|image| now_ms.saturating_sub(image.created_ms) >= min_age_ms.unwrap_or(DEFAULT_MIN_AGE_MS));
        let recent = (unused_count - unused.len()) as u64;
        for image in unused {
            let is_late = !removed.is_empty() && Instant::now() >= deadline;
            if !write.dry_run && (is_late || !self.remove_unused(actor.clone(), &state, image).await?) {
                more = true;
                break;
            }
            removed.insert(image.name.clone());
        }
        let left = state.image_bytes(state.images_of(tenant).filter(|image| !removed.contains(&image.name)));
        let freed_bytes = state.image_bytes(state.images_of(tenant)).saturating_sub(left);
        Ok(PrunedImages { images: removed.iter().map(Name::to_string).collect(), freed_bytes, recent, more })
    }

    /// The oldest unused images whose removal lets `command` pass the limits. Empty if it passes already, or never.
    fn evictions<'a>(&self, state: &'a State, actor: &Actor, command: &Command) -> Vec<&'a ImageRecord> {
        let is_over =
            |state: &State| simulate(&mut state.clone(), actor, command.clone()).is_err_and(|it| is_limit(&it));
        let (tenant, name, digest) = match command {
            Command::Image(request) => (&request.tenant, Some(&request.name), None),
            Command::Setting(setting) => match &**setting {
                SettingCommand::Variant(request) => (&request.tenant, None, Some(request.image)),
                _ => return Vec::new(),
            },
            _ => return Vec::new(),
        };
        if !is_over(state) {
            return Vec::new();
        }
        let (used, unused) = self.split_by_use(state, tenant);
        let (mut after, mut evicted) = (state.clone(), Vec::new());
        for candidate in retention::candidates(&used, &unused, self.cluster.now_ms()) {
            let is_removable =
                !candidate.is_new && Some(&candidate.image.name) != name && Some(candidate.image.digest) != digest;
            if is_removable && simulate(&mut after, actor, prune_command(state, candidate.image)).is_ok() {
                evicted.push(candidate.image);
                if !is_over(&after) {
                    return evicted;
                }
            }
        }
        Vec::new()
    }

    /// Removes retained images early if `command`, which registers an image, would otherwise exceed a limit. Returns
    /// whether any was removed.
    pub(crate) async fn free_space_for(&self, actor: &Actor, command: &Command) -> Result<bool, LedgerError> {
        let mut has_removed = false;
        'attempts: for _ in 0..ATTEMPTS_MAX {
            self.cluster.ledger().linearizable().await?;
            let state = self.cluster.ledger().read(State::clone);
            for image in self.evictions(&state, actor, command) {
                if !self.remove_unused(Actor::system(self.cluster.me()), &state, image).await? {
                    continue 'attempts;
                }
                has_removed = true;
            }
            break;
        }
        Ok(has_removed)
    }

    /// Registers an image, after removing retained ones if that is necessary.
    pub(crate) async fn write_within_limits(&self, actor: &Actor, command: Command) -> Result<(), Refusal> {
        self.free_space_for(actor, &command).await?;
        let applied = loop {
            match self.cluster.ledger().write(actor.clone(), None, command.clone()).await {
                // A concurrent pull may have taken the freed space.
                Err(LedgerError::Refused(refusal)) if is_limit(&refusal) => {
                    if !self.free_space_for(actor, &command).await? {
                        return Err(refusal);
                    }
                }
                result => break result?,
            }
        };
        self.cluster.catch_up(applied.index).await;
        Ok(())
    }

    /// Fails if `command` exceeds a limit even without the retained images. Changes nothing.
    pub(crate) fn check_limits(&self, actor: &Actor, command: &Command) -> Result<(), Refusal> {
        self.check_limits_in(&self.cluster.ledger().read(State::clone), actor, command)
    }

    /// Like [`Self::check_limits`], for a command that follows `first`.
    pub(crate) fn check_limits_after(&self, actor: &Actor, first: &Command, command: &Command) -> Result<(), Refusal> {
        let mut state = self.cluster.ledger().read(State::clone);
        // The write of `first` frees space for it, or reports its failure.
        simulate(&mut state, actor, first.clone()).map_or(Ok(()), |()| self.check_limits_in(&state, actor, command))
    }

    fn check_limits_in(&self, state: &State, actor: &Actor, command: &Command) -> Result<(), Refusal> {
        match simulate(&mut state.clone(), actor, command.clone()) {
            Err(refusal) if is_limit(&refusal) && self.evictions(state, actor, command).is_empty() => Err(refusal),
            _ => Ok(()),
        }
    }

    /// Records the layers of local images that an earlier version registered, and whether they were pulled.
    async fn index_older_images(&self, state: &State) {
        let lacks_layers = |image: &ImageRecord| image.source.layers.is_empty() && !image.source.reference.is_empty();
        for (key, image) in &state.images {
            // Check the current record too, since other nodes do the same work.
            let is_pending = || self.cluster.ledger().read(|now| now.images.get(key).is_some_and(lacks_layers));
            if lacks_layers(image)
                && let Ok(details) = self.store.inspect(image.digest).await
                && let Ok(content) = self.content_of(&details).await
                && !content.layers.is_empty()
                && is_pending()
            {
                let command = image_command(&image.tenant, &image.name, ImageAction::Index(content));
                if self.cluster.ledger().write(Actor::system(self.cluster.me()), None, command).await.is_err() {
                    return;
                }
            }
        }
    }
}

/// Applies the retention rule until the node stops. Only the leader removes images, but its peers also track how long
/// each has been unused, so that an election does not restart the timers.
pub(crate) async fn run(service: Arc<ImageService>) {
    let (cluster, started) = (&service.cluster, Instant::now());
    // Milliseconds since `started`, by the image's revision, which is unique.
    let mut unused_since = BTreeMap::<u64, u64>::new();
    // The revisions of all unused images. Finding them reads every service, so they are reused until a topic changes.
    let (mut unused_revisions, mut checked) = (BTreeSet::<u64>::new(), None);
    let topics = [Topic::Images, Topic::Machines, Topic::Services, Topic::Deployments, Topic::Settings];
    while sleep_or_shutdown(cluster, PASS_INTERVAL).await {
        let previous = checked.replace(cluster.ledger().revision(&topics));
        let state = cluster.ledger().read(State::clone);
        let has_changed = previous != Some(cluster.ledger().revision(&topics));
        if has_changed {
            unused_revisions.clear();
        } else if unused_revisions.is_empty() {
            continue;
        }
        let (before, now_ms) = (std::mem::take(&mut unused_since), started.elapsed().as_millis() as u64);
        for tenant in state.tenants.keys() {
            let may_expire = |image: &ImageRecord| {
                image.source.pulled
                    || folder_of_image(image.name.as_str()).is_some()
                    || manifest_repository(image).is_some()
            };
            if !state.images_of(tenant).any(|image| may_expire(image) && !state.is_image_of_machine(image)) {
                continue;
            }
            if has_changed {
                unused_revisions.extend(service.split_by_use(&state, tenant).1.iter().map(|image| image.revision));
            }
            let (unused, used): (Vec<_>, Vec<_>) =
                state.images_of(tenant).partition(|image| unused_revisions.contains(&image.revision));
            let expired = retention::expired(&retention::candidates(&used, &unused, cluster.now_ms()), &mut |image| {
                let since_ms = before.get(&image.revision).copied().unwrap_or(now_ms);
                unused_since.insert(image.revision, since_ms);
                Duration::from_millis(now_ms - since_ms)
            });
            for image in expired {
                let is_leader = cluster.ledger().status().leader == Some(cluster.me());
                let actor = Actor::system(cluster.me());
                if !is_leader || !service.remove_unused(actor, &state, image).await.unwrap_or(false) {
                    break;
                }
            }
            tokio::task::yield_now().await;
        }
        service.index_older_images(&state).await;
    }
}
