//! Records the CPU architecture of each image, and adds variants for the cluster's other architectures.

use fabric::model::{ImageRecord, ImageVariant, ImageVariants, MissingVariant, Name, VariantPulls, node_architecture};
use fabric::{Code, Digest, Refusal};
use raft_store::command::{Actor, Command, VariantAction};
use raft_store::state::State;
use smartnode_api_types::types::ImageArchitectures;
use smartnode_image_store::images::manifest::ImageKindV1;
use smartnode_image_store::images::service::{ImageDetails, PLATFORM_FIELD, Platform, PullRequest};

use crate::mirrors::PullReport;
use crate::pruning::is_limit;
use crate::service::ImageService;

/// The CPU architecture of an ELF binary, given its first bytes.
pub fn elf_architecture(head: &[u8]) -> Option<&'static str> {
    match head.starts_with(b"\x7fELF").then(|| head.get(18..20))?? {
        [0x3e, 0] => Some("amd64"),
        [0xb7, 0] => Some("arm64"),
        _ => Some("another CPU"),
    }
}

fn lacks_platform(refusal: &Refusal) -> bool {
    refusal.field.as_deref() == Some(PLATFORM_FIELD)
}

fn for_architecture(request: &PullRequest, architecture: &str) -> PullRequest {
    let platform = Platform { architecture: architecture.to_owned(), variant: String::new() };
    PullRequest { platform: Some(platform), ..request.clone() }
}

/// The cluster's architectures for which an image has no variant.
pub(crate) fn missing_architectures(state: &State, variants: &ImageVariants) -> Vec<String> {
    state.architectures().into_iter().filter(|name| variants.digest_for(name).is_none()).collect()
}

pub(crate) fn architectures_view(state: &State, image: &ImageRecord) -> Option<ImageArchitectures> {
    let variants = state.variants_of(&image.tenant, image.digest)?;
    let explain = |name: String| {
        let reason = match variants.missing.iter().find(|it| it.architecture == name) {
            Some(missing) if missing.is_permanent => missing.error.clone(),
            Some(missing) => format!("{}; `smartnode image pull` retries with your own access", missing.error),
            None if variants.pulls == VariantPulls::Never => "no variant has been added".to_owned(),
            None => "not pulled yet".to_owned(),
        };
        (name, reason)
    };
    let mut hosts = state.nodes.values().filter(|node| node.capacity.memory_bytes > 0 && !state.is_witness(node.id));
    let missing = missing_architectures(state, variants);
    Some(ImageArchitectures {
        available: variants.architectures(),
        runnable: missing.is_empty() || hosts.any(|node| state.can_run_image(node.id, variants)),
        missing: missing.into_iter().map(explain).collect(),
    })
}

impl ImageService {
    pub fn variants_of(&self, tenant: &Name, image: Digest) -> Option<ImageVariants> {
        self.cluster.ledger().read(|state| state.variants_of(tenant, image).cloned())
    }

    /// The architecture that an image's content needs. `None` if it runs anywhere.
    async fn detect_architecture(&self, image: Digest) -> Result<Option<String>, Refusal> {
        let sources = self.cluster.image_sources(image);
        // A packed image names the architecture of the node that packed it, whatever a client has uploaded.
        if let Some(manifest) = self.store.manifest(image, sources.clone()).await? {
            if !manifest.entries.iter().any(|it| matches!(it.kind, ImageKindV1::File { .. }) && it.mode & 0o111 != 0) {
                return Ok(None);
            }
            if let Some(chunk) = manifest.first_engine_chunk() {
                self.store.download(image, sources.clone()).await?;
                if let Some(name) = elf_architecture(&self.store.read_chunk(chunk).await?) {
                    return Ok(Some(name.to_owned()));
                }
            }
        }
        let name = self.store.inspect_local_or_remote(image, sources).await?.config.architecture;
        Ok((!["", "unknown"].contains(&name.as_str())).then(|| node_architecture(&name).to_owned()))
    }

    /// Records the architecture of a registered image.
    pub(crate) async fn describe(
        &self,
        tenant: &Name,
        image: Digest,
        pulls: Option<VariantPulls>,
    ) -> Result<(), Refusal> {
        let architecture = match self.variants_of(tenant, image) {
            _ if self.architecture().is_none() => return Ok(()),
            Some(known) if pulls.is_none_or(|pulls| pulls == known.pulls) => return Ok(()),
            Some(known) => known.architecture,
            None => self.detect_architecture(image).await?,
        };
        // The disk of an emulated machine is a layer on top of the foreign variant, which must stay in use.
        let is_emulated = |state: &State| {
            let is_foreign = |node| {
                state.architecture_of(node).zip(architecture.as_deref()).is_some_and(|(own, needed)| own != needed)
            };
            state
                .machines_of(tenant)
                .any(|it| it.image == image && it.placement.is_some_and(|at| at.confirmed && is_foreign(at.node)))
        };
        let pulls = pulls.or_else(|| self.cluster.ledger().read(is_emulated).then_some(VariantPulls::Never));
        let command = Command::image_variant(tenant, image, VariantAction::Describe { architecture, pulls });
        self.cluster.submit(command).await.map(drop)
    }

    /// Records the architecture of an image that was just registered. After a failure, the leader does so later.
    pub async fn record_architecture(&self, tenant: &Name, image: Digest) {
        if let Err(refusal) = Box::pin(self.describe(tenant, image, None)).await {
            tracing::debug!(%image, reason = %refusal, "failed to record the architecture of an image");
        }
    }

    /// The command that makes `variant` a variant of `image`. The caller has checked that the tenant may read it.
    pub(crate) async fn variant_command(
        &self,
        tenant: &Name,
        image: Digest,
        variant: Digest,
    ) -> Result<Command, Refusal> {
        self.store.download(variant, self.cluster.image_sources(variant)).await?;
        let architecture = self.detect_architecture(variant).await?;
        let architecture =
            architecture.ok_or_else(|| Refusal::new(Code::Invalid, "the variant has no CPU architecture"))?;
        let details = self.store.inspect(variant).await?;
        let layers = self.content_of(&details).await?.layers;
        let variant = ImageVariant { architecture, digest: variant, size_bytes: details.size_bytes, layers };
        Ok(Command::image_variant(tenant, image, VariantAction::Add(variant)))
    }

    /// Adds a variant within the limits of `actor`.
    pub async fn add_variant(
        &self,
        actor: &Actor,
        tenant: &Name,
        image: Digest,
        variant: Digest,
    ) -> Result<(), Refusal> {
        self.describe(tenant, image, None).await?;
        let command = self.variant_command(tenant, image, variant).await?;
        self.free_space_for(actor, &command).await?;
        let applied = self.cluster.ledger().write(actor.clone(), None, command).await?;
        self.cluster.catch_up(applied.index).await;
        Ok(())
    }

    /// Pulls the requested platform, or else the first of the cluster's architectures that the registry has. The
    /// result is the same on every node.
    pub(crate) async fn pull_first_variant(
        &self,
        tenant: &Name,
        request: &PullRequest,
        report: &PullReport,
    ) -> Result<ImageDetails, Refusal> {
        let architectures = self.cluster.ledger().read(State::architectures);
        let mut first_failure = None;
        if request.platform.is_none() {
            for architecture in architectures {
                match self.pull_from_registry(tenant, for_architecture(request, &architecture), report).await {
                    Err(refusal) if lacks_platform(&refusal) => first_failure = first_failure.or(Some(refusal)),
                    result => return result,
                }
            }
        }
        match first_failure {
            Some(refusal) => Err(refusal),
            None => self.pull_from_registry(tenant, request.clone(), report).await,
        }
    }

    /// Avoids a download that the ledger would deny.
    fn check_may_add(
        &self,
        actor: &Actor,
        (tenant, image): (&Name, Digest),
        architecture: &str,
    ) -> Result<(), Refusal> {
        let empty =
            ImageVariant { architecture: architecture.to_owned(), digest: image, size_bytes: 0, layers: Vec::new() };
        let command = Command::image_variant(tenant, image, VariantAction::Add(empty));
        if self.requests.dry_run_command(actor.clone(), command).is_err_and(|it| it.refusal.code == Code::Denied) {
            return Err(Refusal::new(
                Code::Denied,
                "the image runs with added capabilities or devices, so an operator must pull it",
            ));
        }
        Ok(())
    }

    /// Pulls the missing variants of a registered image from `index`, the digest that its tag had. A platform that the
    /// registry lacks is recorded, but is not an error.
    pub(crate) async fn pull_other_variants(
        &self,
        actor: &Actor,
        (tenant, image): (&Name, Digest),
        (request, index): (&PullRequest, &str),
        report: &PullReport,
    ) -> Result<(), Refusal> {
        let Some(variants) = self.variants_of(tenant, image) else { return Ok(()) };
        for architecture in self.cluster.ledger().read(|state| missing_architectures(state, &variants)) {
            let pull = async {
                self.check_may_add(actor, (tenant, image), &architecture)?;
                let location = request.reference.with_digest(index);
                let location = Some(location.map_err(|error| Refusal::new(Code::Invalid, error.to_string()))?);
                let request = PullRequest { location, ..for_architecture(request, &architecture) };
                let details = self.pull_from_registry(tenant, request, report).await?;
                self.add_variant(actor, tenant, image, details.digest).await
            };
            // Another node may have been faster.
            let Some(refusal) = pull.await.err().filter(|it| it.code != Code::Exists) else { continue };
            let message =
                format!("registered the image, but failed to pull its {architecture} variant: {}", refusal.message);
            let is_permanent = refusal.code == Code::Invalid || is_limit(&refusal);
            let missing = MissingVariant { architecture, error: refusal.message.clone(), is_permanent };
            if !variants.missing.contains(&missing) {
                self.cluster.submit(Command::image_variant(tenant, image, VariantAction::Fail(missing))).await?;
            }
            if !lacks_platform(&refusal) {
                // The hint for a missing image, to check its name, does not apply to a variant.
                let hint = refusal.hint.clone().filter(|_| refusal.code != Code::NotFound);
                return Err(Refusal { message, hint, ..refusal });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn architecture_is_read_from_the_elf_header() {
        let head = |machine: u8| [&b"\x7fELF"[..], &[0; 14], &[machine, 0]].concat();
        assert_eq!((elf_architecture(&head(0x3e)), elf_architecture(&head(0xb7))), (Some("amd64"), Some("arm64")));
        assert_eq!((elf_architecture(b"#!/usr/bin/env node\n\n"), elf_architecture(b"\x7fELF")), (None, None));
    }
}
