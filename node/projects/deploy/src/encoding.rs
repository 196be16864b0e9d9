//! Compressed JSON, the format of requests, specs and manifests in the ledger.

use std::io::{Read, Write};

use flate2::Compression;
use flate2::bufread::DeflateDecoder;
use flate2::write::DeflateEncoder;
use serde::Serialize;
use serde::de::DeserializeOwned;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_project::manifest::Manifest;

/// The ledger's limit for a compressed manifest.
const MANIFEST_BYTES_MAX: usize = 1536 << 10;
/// Maximum decompressed size.
const UNPACKED_BYTES_MAX: u64 = 64 << 20;

/// Serializes and compresses a value for the ledger. The output is deterministic.
pub(crate) fn pack(value: &impl Serialize) -> Vec<u8> {
    let mut packed = DeflateEncoder::new(Vec::new(), Compression::default());
    // In-memory serialization and writes cannot fail.
    let _ = packed.write_all(&serde_json::to_vec(value).unwrap_or_default());
    packed.finish().unwrap_or_default()
}

/// Compresses a manifest, dropping entries until it fits the ledger's size limit. Later syncs treat the dropped files
/// as changed.
pub(crate) fn pack_manifest(manifest: &mut Manifest) -> Vec<u8> {
    loop {
        let packed = pack(manifest);
        if packed.len() <= MANIFEST_BYTES_MAX {
            return packed;
        }
        let fitting = manifest.len() * MANIFEST_BYTES_MAX / packed.len() * 19 / 20;
        *manifest = std::mem::take(manifest).into_iter().take(fitting).collect();
    }
}

/// Decompresses and deserializes data written by [`pack`]. May fail on data from a newer smartnode version.
pub(crate) fn unpack<T: DeserializeOwned>(packed: &[u8]) -> Result<T> {
    let unreadable = |error: &dyn std::error::Error| {
        Failure::internal(format!("failed to decode the deployment on this node: {error}"))
    };
    let mut text = Vec::new();
    DeflateDecoder::new(packed).take(UNPACKED_BYTES_MAX).read_to_end(&mut text).map_err(|error| unreadable(&error))?;
    serde_json::from_slice(&text).map_err(|error| unreadable(&error))
}

/// Splits data after its first packed value. [`unpack`] ignores the rest.
pub(crate) fn split_packed(data: &[u8]) -> (&[u8], &[u8]) {
    let mut rest = data;
    match std::io::copy(&mut DeflateDecoder::new(&mut rest).take(UNPACKED_BYTES_MAX), &mut std::io::sink()) {
        Ok(_) => data.split_at(data.len() - rest.len()),
        Err(_) => (data, &[]),
    }
}
