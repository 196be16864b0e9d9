//! Installed JavaScript engines.
//!
//! An engine is an image named `engine-workerd-VERSION` that holds the binary. A new app version takes the file from
//! the most recently installed engine, and does not depend on that image afterwards. A tenant can use its own engine and
//! the one of [`SHARED_ENGINES_TENANT`], which no other tenant can change.

use fabric::codes;
use fabric::model::{ImageRecord, Name};
use raft_store::state::State;
use smartnode_api_types::backend::{Read, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{
    AppEngines, InstallAppEngine, InstalledAppEngine, SHARED_ENGINES_TENANT, parse_chunks,
};

use crate::context::{ActiveEngine, AppImage, DeployImages, ImageFile, WORKERS_LEVEL};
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

pub(crate) fn require_level(feature_level: u32) -> Result<()> {
    if feature_level >= WORKERS_LEVEL {
        return Ok(());
    }
    let message = "Workers projects and installed engines require all nodes to run smartnode 0.5 or later";
    Err(Failure::new(codes::FEATURE_LEVEL, message).hint("find the nodes to upgrade: smartnode node list"))
}

/// The CPU architecture of an ELF binary.
fn architecture_of(head: &[u8]) -> Option<&'static str> {
    match head.starts_with(b"\x7fELF").then(|| head.get(18..20))?? {
        [0x3e, 0] => Some("x86_64"),
        [0xb7, 0] => Some("aarch64"),
        _ => Some("another architecture"),
    }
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
    pub(crate) async fn list_engines(&self, read: &Read, tenant: &Name) -> Result<AppEngines> {
        self.requests.prepare_read(read).await?;
        self.requests.check_tenant(tenant)?;
        let ledger = self.cluster.ledger();
        require_level(ledger.read(|state| state.settings.feature_level))?;
        let mut items = Vec::new();
        for (image, version) in ledger.read(|state| installed(state, tenant)) {
            let manifest = self.images.store().manifest(image.digest, self.cluster.image_sources(image.digest)).await;
            let variables = manifest.ok().flatten().map(|manifest| manifest.env).unwrap_or_default();
            items.push(InstalledAppEngine {
                name: WORKERD.to_owned(),
                version,
                integrity: variables.into_iter().find(|(name, _)| name == INTEGRITY_VARIABLE).map(|(_, value)| value),
                shared: ledger.read(|state| is_shared(state, &image.tenant)),
                active: items.is_empty(),
                size_bytes: image.size_bytes,
                created_ms: image.created_ms,
            });
        }
        Ok(AppEngines { architecture: std::env::consts::ARCH.to_owned(), items })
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
        let before = self.list_engines(&read, tenant).await?;
        let InstallAppEngine { version, integrity, chunks } = request;
        let chunks = parse_chunks(&chunks)?;
        match architecture_of(&context.read_chunks(&chunks[..1]).await?) {
            Some(found) if found == before.architecture => {}
            found => {
                let found = found.map_or("not a Linux binary".to_owned(), |found| format!("built for {found}"));
                let message = format!("the engine is {found}: expected a binary for {}", before.architecture);
                return Err(Failure::new(codes::INVALID, message));
            }
        }
        if write.dry_run {
            return Ok(InstalledAppEngine { name: WORKERD.to_owned(), version, integrity, ..Default::default() });
        }
        // The ledger ignores an identical image, but installing it again must make it the most recent engine.
        let installed_at = ("SMARTNODE_ENGINE_INSTALLED_MS".to_owned(), self.cluster.ledger().now_ms().to_string());
        let env = integrity.map(|it| (INTEGRITY_VARIABLE.to_owned(), it)).into_iter().chain([installed_at]).collect();
        let files = vec![ImageFile { path: WORKERD_PATH.to_owned(), mode: 0o755, chunks }];
        context.pack_app_image(&image_name(&version), &AppImage { files, borrowed: Vec::new(), env }).await?;
        let all = self.cluster.ledger().read(|state| installed(state, tenant));
        for (old, _) in all.iter().filter(|(image, _)| image.tenant == *tenant).skip(1) {
            context.delete_image(old.name.as_str()).await?;
        }
        let installed = self.list_engines(&read, tenant).await?.items.into_iter().find(|it| it.version == version);
        installed.ok_or_else(|| Failure::new("conflict", "another engine was installed at the same time"))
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
            let request = InstallAppEngine { version: version.into(), integrity, chunks: vec![String::new(); chunks] };
            validate(&request).err().and_then(|failure| failure.refusal.field)
        };
        assert_eq!(field("1.2.3", Some(format!("sha512-{}==", "A".repeat(86))), 1), None);
        assert_eq!(field("latest", None, 1).unwrap(), "version");
        assert_eq!(field("1", Some("sha1-abc".into()), 1).unwrap(), "integrity");
        assert_eq!(field("1", None, 0).unwrap(), "chunks");
    }

    #[test]
    fn architecture_is_read_from_the_elf_header() {
        let head = |machine: u8| [&b"\x7fELF"[..], &[0; 14], &[machine, 0]].concat();
        assert_eq!((architecture_of(&head(0x3e)), architecture_of(&head(0xb7))), (Some("x86_64"), Some("aarch64")));
        assert_eq!((architecture_of(b"#!/usr/bin/env node\n\n"), architecture_of(b"\x7fELF")), (None, None));
    }
}
