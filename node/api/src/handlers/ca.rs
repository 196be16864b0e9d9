//! Rotation of the cluster CA.

use axum::Json;
use axum::extract::State;

use super::Shared;
use crate::backend::{Read, Result, Write};
use crate::extract::JsonBody;
#[cfg(test)]
use crate::extract::{ReadParams, WriteParams};
use crate::failure::Failure;
use crate::rights;
use crate::types::{CaStatus, ItemResponse, RetireCa};

/// Show the cluster CA and the progress of its rotation.
#[cfg_attr(test, utoipa::path(get, path = "/v1/ca", tag = "cluster", params(ReadParams),
    responses((status = 200, body = ItemResponse<CaStatus>))))]
pub async fn ca_status(State(shared): State<Shared>, read: Read) -> Result<Json<ItemResponse<CaStatus>>> {
    rights::check_cluster_read(&read.caller)?;
    Ok(Json(ItemResponse::of(shared.backend.ca_status(&read).await?)))
}

/// Add a new CA, unless a rotation is in progress. Nodes install it in the background. Operators only.
#[cfg_attr(test, utoipa::path(post, path = "/v1/ca/rotate", tag = "cluster", params(WriteParams),
    responses((status = 200, body = CaStatus))))]
pub async fn rotate_ca(State(shared): State<Shared>, write: Write) -> Result<Json<CaStatus>> {
    rights::require_operator(&write.caller)?;
    Ok(Json(shared.backend.rotate_ca(&write).await?))
}

/// Stop trusting the old CA. `impact` lists what stops working, also in a dry run. Operators only.
#[cfg_attr(test, utoipa::path(post, path = "/v1/ca/retire", tag = "cluster", params(WriteParams),
    request_body = RetireCa, responses((status = 200, body = CaStatus))))]
pub async fn retire_ca(
    State(shared): State<Shared>,
    write: Write,
    JsonBody(request): JsonBody<RetireCa>,
) -> Result<Json<CaStatus>> {
    rights::require_operator(&write.caller)?;
    let parse = |text: &str| text.parse().map_err(|_| Failure::invalid("fingerprint", text, "64 hexadecimal digits"));
    let expected = request.fingerprint.as_deref().map(parse).transpose()?;
    Ok(Json(shared.backend.retire_ca(&write, expected, request.force).await?))
}
