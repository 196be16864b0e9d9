//! Installed JavaScript engines.
//!
//! An engine is an image named `engine-workerd-VERSION` that holds the binary. A new app version takes the file from
//! the most recently installed engine, and does not depend on that image afterwards. A tenant can use its own engine and
//! the one of [`SHARED_ENGINES_TENANT`], which no other tenant can change.

use fabric::model::{ImageRecord, ImageVariant, Name, node_architecture};
use fabric::{Code, Digest};
use raft_store::state::State;
use smartnode_api_types::backend::{Read, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{
    AppEngines, InstallAppEngine, InstalledAppEngine, SHARED_ENGINES_TENANT, parse_chunks,
};

use crate::context::{ActiveEngine, AppImage, DeployImages, ImageFile};
use crate::deployer::Deployer;

pub(crate) const WORKERD: &str = "workerd";
/// The path of the binary in engine images and app images.
pub(crate) const WORKERD_PATH: &str = "/opt/engine/workerd";
const IMAGE_PREFIX: &str = "engine-workerd-";
/// The image variable that holds the digest of the npm package.
const INTEGRITY_VARIABLE: &str = "SMARTNODE_ENGINE_INTEGRITY";
const VERSION_BYTES_MAX: usize = 32;
/// `sha512-` and 64 bytes in base64.
const INTEGRITY_BYTES: usize = 95;
/// Enough for 512 MiB in the smallest chunks that the CLI sends.
const CHUNKS_MAX: usize = 2_048;

fn is_version(text: &str) -> bool {
    let is_number = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    text.len() <= VERSION_BYTES_MAX && text.split('.').all(is_number)
}

fn image_name(version: &str) -> String {
    format!("{IMAGE_PREFIX}{}", version.replace('.', "-"))
}

/// The version of an engine's image. `None` for other images.
pub(crate) fn version_of(image: &str) -> Option<String> {
    Some(image.strip_prefix(IMAGE_PREFIX)?.replace('-', ".")).filter(|version| is_version(version))
}

fn is_shared(state: &State, tenant: &Name) -> bool {
    // Tenant admins can create subtenants with any name.
    tenant.as_str() == SHARED_ENGINES_TENANT && state.tenants.get(tenant).is_some_and(|it| it.parent.is_none())
}

/// The engines that a tenant can use, most recently installed first.
fn installed(state: &State, tenant: &Name) -> Vec<(ImageRecord, String)> {
    let shared = SHARED_ENGINES_TENANT.parse().ok().filter(|shared| shared != tenant && is_shared(state, shared));
    let mut found: Vec<(ImageRecord, String)> = Vec::new();
    for image in shared.iter().chain([tenant]).flat_map(|owner| state.images_of(owner)) {
        let Some(version) = version_of(image.name.as_str()) else { continue };
        let at = found.partition_point(|(other, _)| other.revision > image.revision);
        found.insert(at, (image.clone(), version));
    }
    found
}

pub(crate) fn active(state: &State, tenant: &Name) -> Option<ActiveEngine> {
    let (image, version) = installed(state, tenant).into_iter().next()?;
    Some(ActiveEngine { image: image.digest, version })
}

/// The other variants of an installed engine, or of an app version that has one.
pub(crate) fn other_variants(state: &State, tenant: &Name, image: Digest) -> Vec<ImageVariant> {
    let engine = installed(state, tenant).into_iter().find(|(engine, _)| engine.digest == image);
    let owner = engine.as_ref().map_or(tenant, |(engine, _)| &engine.tenant);
    state.variants_of(owner, image).map(|it| it.others.clone()).unwrap_or_default()
}

fn validate(request: &InstallAppEngine) -> Result<()> {
    if !is_version(&request.version) {
        return Err(Failure::invalid("version", &request.version, "numbers and dots, such as 1.20261211.1"));
    }
    let is_valid = |text: &&String| text.len() == INTEGRITY_BYTES && text.is_ascii() && text.starts_with("sha512-");
    if let Some(integrity) = request.integrity.as_ref().filter(|text| !is_valid(text)) {
        return Err(Failure::invalid("integrity", integrity, "sha512- and a digest in base64"));
    }
    match request.chunks.len() {
        1..=CHUNKS_MAX => Ok(()),
        count => Err(Failure::invalid("chunks", count, format!("1 to {CHUNKS_MAX} chunks"))),
    }
}

impl Deployer {
    pub(crate) fn check_engine_architecture(&self, found: &str) -> Result<()> {
        let mut expected = Vec::from_iter(self.cluster.ledger().read(State::architectures));
        if expected.is_empty() {
            expected.push(node_architecture(std::env::consts::ARCH).to_owned());
        }
        if expected.iter().any(|name| name == found) {
            return Ok(());
        }
        let message = format!("the engine is built for {found}: expected a binary for {}", expected.join(" or "));
        Err(Failure::new(Code::Invalid, message))
    }

    pub(crate) async fn list_engines(&self, read: &Read, tenant: &Name) -> Result<AppEngines> {
        self.requests.prepare_read(read).await?;
        self.requests.check_tenant(tenant)?;
        let ledger = self.cluster.ledger();
        let mut items = Vec::new();
        for (image, version) in ledger.read(|state| installed(state, tenant)) {
            let variants = self.images.variants_of(&image.tenant, image.digest);
            // Each architecture has its own npm package.
            let own = variants
                .as_ref()
                .map_or(Some(image.digest), |it| it.digest_for(node_architecture(std::env::consts::ARCH)));
            let manifest = match own {
                Some(own) => self.images.store().manifest(own, self.cluster.image_sources(own)).await.ok().flatten(),
                None => None,
            };
            let variables = manifest.map(|manifest| manifest.env).unwrap_or_default();
            items.push(InstalledAppEngine {
                name: WORKERD.to_owned(),
                version,
                integrity: variables.into_iter().find(|(name, _)| name == INTEGRITY_VARIABLE).map(|(_, value)| value),
                shared: ledger.read(|state| is_shared(state, &image.tenant)),
                active: items.is_empty(),
                architectures: variants.map(|it| it.architectures()).unwrap_or_default(),
                size_bytes: image.size_bytes,
                created_ms: image.created_ms,
            });
        }
        let cluster_architectures = ledger.read(State::architectures).into_iter().collect();
        Ok(AppEngines { architecture: std::env::consts::ARCH.to_owned(), cluster_architectures, items })
    }

    pub(crate) async fn install_engine(
        &self,
        write: &Write,
        tenant: &Name,
        context: &dyn DeployImages,
        request: InstallAppEngine,
    ) -> Result<InstalledAppEngine> {
        validate(&request)?;
        let read = Read { caller: write.caller.clone(), linearizable: true };
        self.list_engines(&read, tenant).await?;
        let InstallAppEngine { version, integrity, chunks, variant } = request;
        let chunks = parse_chunks(&chunks)?;
        let found = smartnode_images::elf_architecture(&context.read_chunks(&chunks[..1]).await?);
        self.check_engine_architecture(
            found.ok_or_else(|| Failure::new(Code::Invalid, "the engine is not a Linux binary"))?,
        )?;
        if write.dry_run {
            return Ok(InstalledAppEngine { name: WORKERD.to_owned(), version, integrity, ..Default::default() });
        }
        // The ledger ignores an identical image, but installing it again must make it the most recent engine.
        let installed_at = ("SMARTNODE_ENGINE_INSTALLED_MS".to_owned(), self.cluster.ledger().now_ms().to_string());
        let env = integrity.map(|it| (INTEGRITY_VARIABLE.to_owned(), it)).into_iter().chain([installed_at]).collect();
        let files = vec![ImageFile { path: WORKERD_PATH.to_owned(), mode: 0o755, chunks }];
        let (name, content) = (image_name(&version), AppImage { files, borrowed: Vec::new(), env });
        if variant {
            let base = context.image_variables(&name).await?.ok_or_else(|| Failure::not_found("engine", &version))?;
            context.add_app_variant(base.0, &content, None).await?;
        } else {
            context.pack_app_image(&name, &content).await?;
        }
        let all = self.cluster.ledger().read(|state| installed(state, tenant));
        for (old, _) in all.iter().filter(|(image, _)| image.tenant == *tenant).skip(1) {
            context.delete_image(old.name.as_str()).await?;
        }
        let installed = self.list_engines(&read, tenant).await?.items.into_iter().find(|it| it.version == version);
        installed.ok_or_else(|| Failure::new(Code::Conflict, "another engine was installed at the same time"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_stored_in_the_image_name() {
        assert_eq!(version_of(&image_name("1.20261211.1")).as_deref(), Some("1.20261211.1"));
        assert!(image_name(&"1".repeat(VERSION_BYTES_MAX)).parse::<Name>().is_ok());
        for other in ["engine-workerd", "engine-workerd-latest", "engine-workerd-1--2", "app-shop-1"] {
            assert_eq!(version_of(other), None, "{other}");
        }
    }

    #[test]
    fn invalid_request_names_the_field() {
        let field = |version: &str, integrity: Option<String>, chunks: usize| {
            let request = InstallAppEngine {
                version: version.into(),
                integrity,
                chunks: vec![String::new(); chunks],
                variant: false,
            };
            validate(&request).err().and_then(|failure| failure.refusal.field)
        };
        assert_eq!(field("1.2.3", Some(format!("sha512-{}==", "A".repeat(86))), 1), None);
        assert_eq!(field("latest", None, 1).unwrap(), "version");
        assert_eq!(field("1", Some("sha1-abc".into()), 1).unwrap(), "integrity");
        assert_eq!(field("1", None, 0).unwrap(), "chunks");
    }
}
