//! Chunked uploads. Clients send each chunk of large content once; projects, apps and images refer to chunks by digest.

use axum::body::Body;
use axum::http::StatusCode;
use fabric::Digest;

use super::{ApiState, ResourcePath};
use crate::backend::{ImportImage, Write};
use crate::extract::{BulkBody, PathParams, too_large};
use crate::failure::Failure;
use crate::limits::UPLOAD_CHUNK_BYTES_MAX;
use crate::ops;
use crate::respond::{ApiResult, Json, WithEtag};
use crate::route::{Route, bind};
use crate::types::{Chunks, Image, parse_chunks};

pub(crate) fn routes() -> Vec<Route> {
    vec![bind(ops::ListMissingChunks, list_missing), bind(ops::PutChunk, put), bind(ops::ImportImageChunks, import)]
}

async fn list_missing(
    shared: ApiState,
    write: Write,
    PathParams(tenant): PathParams<String>,
    BulkBody(request): BulkBody<Chunks>,
) -> ApiResult<Json<Chunks>> {
    let tenant = shared.authorize_tenant(&write.caller, &tenant)?;
    let missing = shared.backends.deployment.missing_chunks(&tenant, parse_chunks(&request.chunks)?).await?;
    Ok(Json(Chunks { chunks: missing.iter().map(ToString::to_string).collect() }))
}

async fn put(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    body: Body,
) -> ApiResult<StatusCode> {
    let tenant = shared.authorize_tenant(&write.caller, &path.0)?;
    let content = axum::body::to_bytes(body, UPLOAD_CHUNK_BYTES_MAX).await;
    let content = content.map_err(|_| too_large(UPLOAD_CHUNK_BYTES_MAX))?;
    let digest = Digest::of(&content).to_string();
    if digest != path.1 {
        return Err(Failure::invalid("digest", &path.1, format!("the digest of the request body, {digest}")).into());
    }
    if !write.dry_run {
        shared.backends.deployment.put_chunk(&tenant, content.into()).await?;
    }
    Ok(StatusCode::NO_CONTENT)
}

async fn import(
    shared: ApiState,
    write: Write,
    PathParams(path): PathParams<ResourcePath>,
    BulkBody(request): BulkBody<Chunks>,
) -> ApiResult<WithEtag<Image>> {
    let (tenant, name) = shared.authorize_resource(&write.caller, "image", &path)?;
    let archive = shared.backends.deployment.stream_chunks(&tenant, parse_chunks(&request.chunks)?);
    let import = ImportImage { name: Some(name), ..ImportImage::default() };
    let slot = shared.stream_slot(&write.caller)?;
    let record = slot.run_until_revoked(shared.backends.image.import_image(&write, &tenant, import, archive)).await?;
    Ok(WithEtag::created(write.dry_run, record.revision, record.into()))
}
