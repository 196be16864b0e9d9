//! Assembles an image from layers read from a registry or an archive.

use std::io;

use fabric::Digest;
use thiserror::Error;

use super::flatten::{FlattenError, MergedTree};
use super::layer::{LayerReadError, ParsedLayer};
use super::limits::DOCUMENT_BYTES_MAX;
use crate::images::config::ImageConfig;
use crate::images::image::{Image, OriginV1};
use crate::images::{Session, StoreError};
use crate::registry::{Platform, RegistryError};

/// Why a pull or import failed. Any chunks left behind are removed by the next garbage collection.
#[derive(Debug, Error)]
pub enum ImportError {
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error(transparent)]
    Layer(#[from] LayerReadError),
    /// The layers cannot be merged.
    #[error("failed to merge the image layers")]
    Flatten(#[from] FlattenError),
    /// A layer, manifest or configuration does not match its digest.
    #[error("{what} does not match digest {digest}: the data is corrupt or was tampered with")]
    DigestMismatch {
        /// The part of the image.
        what: &'static str,
        digest: String,
    },
    /// The manifest, index or configuration does not describe an image.
    #[error("{0}")]
    Document(String),
    /// The disk is not bootable by a virtual machine.
    #[error("{0}")]
    Disk(String),
    /// The file is neither an image archive nor a bootable disk.
    #[error("{problem}")]
    Unsupported {
        /// A description of the file.
        problem: String,
        /// How to obtain a supported file.
        hint: &'static str,
    },
    /// A disk image is truncated or corrupt.
    #[error(transparent)]
    DiskImage(#[from] fabric::DiskImageError),
    /// There is no image for the requested platform.
    #[error("no image found for platform {wanted} (available: {})", .available.join(", "))]
    Platform { wanted: Platform, available: Vec<String> },
    /// An archive contains several images, or none with the requested name.
    #[error("{0}")]
    Selection(String),
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The stream or archive cannot be read.
    #[error("failed to read the image")]
    Io(#[from] io::Error),
}

/// Refuses a manifest or configuration that would take too much memory to parse.
pub(super) fn check_json(json: &[u8]) -> Result<(), ImportError> {
    fabric::json::check_memory(json, DOCUMENT_BYTES_MAX)
        .map_err(|error| ImportError::Document(format!("invalid image metadata: {error}")))
}

/// Reads an image's configuration and checks that it runs on a platform.
pub(crate) fn parse_config_for(platform: &Platform, json: &[u8]) -> Result<ImageConfig, ImportError> {
    check_json(json)?;
    let config = ImageConfig::parse(json);
    let config = config.map_err(|error| ImportError::Document(format!("invalid image configuration: {error}")))?;
    // Images without executables need not specify a platform.
    let is_linux = ["linux", ""].contains(&config.os.as_str());
    let runs = config.architecture.is_empty() || platform.can_run(&config.architecture, &config.variant);
    match is_linux && runs {
        true => Ok(config),
        false => Err(ImportError::Platform {
            wanted: platform.clone(),
            available: vec![format!("{}/{}", config.os, config.architecture)],
        }),
    }
}

/// Builds an image from its layers, lowest first. Their chunks must be staged in `session`, or be stored and stay
/// pinned until this returns.
pub(crate) fn assemble(
    session: Session,
    layers: Vec<ParsedLayer>,
    config: &[u8],
    mut origin: OriginV1,
) -> Result<(Digest, Image), ImportError> {
    let mut merged = MergedTree::default();
    for layer in layers {
        origin.skipped += layer.skipped;
        merged.apply(layer.changes)?;
    }
    let tree = merged.finish().map_err(FlattenError::from)?;
    Ok(session.finish_tree(&tree, config, Some(origin))?)
}
