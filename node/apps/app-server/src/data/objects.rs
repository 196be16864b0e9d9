//! Runs the requests of `app r2` next to the app's files.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};
use smartnode_bindings::r2::Buckets;
use smartnode_bindings::r2::transfer::{NewObject, TransferError};
use smartnode_js_engine::egress::policy::EgressPolicy;
use smartnode_js_engine::engine::Log;
use smartnode_js_engine::worker::{Binding, Manifest};

use super::chunks::ChunkWriter;
use super::request::Outcome;

const HEADER_BYTES_MAX: u64 = 64 << 10;
pub const DOWNLOAD_KEYS_MAX: usize = 2_000;
/// Allows for keys of 1 KiB with every byte escaped.
const KEY_LIST_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ObjectRequest {
    List {
        prefix: String,
    },
    Get {
        key: String,
    },
    /// The input is a JSON array of up to [`DOWNLOAD_KEYS_MAX`] keys. The output has each object in chunks.
    GetMany,
    /// The input has a line with each [`NewObject`], followed by its content.
    Put,
}

/// An app's variables and secrets can place a bucket on an S3 server.
pub(super) fn open_buckets(
    data_dir: &Path,
    manifest: &Manifest,
    variables: &BTreeMap<String, String>,
    policy: EgressPolicy,
) -> Result<Buckets, Outcome> {
    // The log has only notes on conditional writes.
    let log: Log = std::sync::Arc::new(|_, _| {});
    Buckets::open(data_dir, manifest, variables, policy, &log).map_err(|error| Outcome::Failed(error.to_string()))
}

/// The name of the bucket of a binding, or of the app's only one.
fn select<'a>(manifest: &'a Manifest, binding: Option<&str>) -> Result<&'a str, Outcome> {
    let all = manifest.bindings.iter().filter_map(|(name, kind)| match kind {
        Binding::R2 { bucket } => Some((name.as_str(), bucket.as_str())),
        _ => None,
    });
    let (names, buckets): (Vec<&str>, Vec<&str>) = all.unzip();
    let known = names.join(", ");
    match (binding, &buckets[..]) {
        (_, []) => Err(Outcome::NotFound("the app has no R2 bucket".to_owned())),
        (None, [only]) => Ok(*only),
        (None, _) => Err(Outcome::Rejected {
            message: format!("the app has several buckets: {known}"),
            hint: "pass --bucket BINDING".to_owned(),
        }),
        (Some(binding), _) => match names.iter().position(|name| *name == binding) {
            Some(at) => Ok(buckets[at]),
            None => Err(Outcome::NotFound(format!("bucket {binding} not found; the app has {known}"))),
        },
    }
}

impl ObjectRequest {
    pub(super) async fn execute(
        self,
        buckets: &Buckets,
        manifest: &Manifest,
        binding: Option<&str>,
        input: impl BufRead,
        output: impl Write,
    ) -> Result<u64, Outcome> {
        let bucket = select(manifest, binding)?;
        match self {
            ObjectRequest::List { prefix } => match buckets.write_list(bucket, &prefix, output).await {
                Ok(()) => Ok(0),
                Err(error) => Err(Outcome::Failed(format!("failed to list the objects: {error}"))),
            },
            ObjectRequest::Get { key } => download(buckets, bucket, &key, output).await.map(|()| 1),
            ObjectRequest::GetMany => download_all(buckets, bucket, input, output).await,
            ObjectRequest::Put => upload_all(buckets, bucket, input).await,
        }
    }
}

async fn download(buckets: &Buckets, bucket: &str, key: &str, output: impl Write) -> Result<(), Outcome> {
    buckets.download(bucket, key, output).await.map_err(|error| match error {
        TransferError::NotFound => Outcome::NotFound(format!("object {key:?} not found")),
        error => Outcome::Failed(format!("failed to download {key:?}: {error}")),
    })
}

async fn download_all(
    buckets: &Buckets,
    bucket: &str,
    input: impl BufRead,
    output: impl Write,
) -> Result<u64, Outcome> {
    let keys: Vec<String> = serde_json::from_reader(input.take(KEY_LIST_BYTES_MAX))
        .map_err(|error| Outcome::Failed(format!("failed to read the input: {error}")))?;
    let mut output = ChunkWriter(output);
    for key in &keys {
        download(buckets, bucket, key, &mut output).await?;
        output.end().map_err(|error| Outcome::Failed(format!("failed to download {key:?}: {error}")))?;
    }
    Ok(keys.len() as u64)
}

fn read_header(input: impl BufRead) -> io::Result<Option<NewObject>> {
    let mut line = Vec::new();
    input.take(HEADER_BYTES_MAX).read_until(b'\n', &mut line)?;
    Ok(if line.is_empty() { None } else { Some(serde_json::from_slice(&line)?) })
}

async fn upload_all(buckets: &Buckets, bucket: &str, mut input: impl BufRead) -> Result<u64, Outcome> {
    let unreadable = |error: io::Error| Outcome::Failed(format!("failed to read the input: {error}"));
    let mut count = 0;
    while let Some(object) = read_header(&mut input).map_err(unreadable)? {
        let result = buckets.upload(bucket, &object, &mut input).await;
        result.map_err(|error| Outcome::Failed(format!("failed to upload {:?}: {error}", object.key)))?;
        count += 1;
    }
    Ok(count)
}
