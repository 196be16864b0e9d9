//! Rotation of the cluster CA.

use axum::extract::State;

use super::ApiState;
use crate::backend::{Read, Write};
use crate::extract::JsonBody;
#[cfg(test)]
use crate::extract::{ReadParams, WriteParams};
use crate::failure::Failure;
use crate::respond::{ApiResult, Json};
use crate::rights;
#[cfg(test)]
use crate::schema;
use crate::types::{CaStatus, ItemResponse, RetireCa};

/// Show the cluster CA and the progress of its rotation.
#[cfg_attr(test, utoipa::path(get, path = "/v1/ca", tag = "cluster", params(ReadParams),
    responses((status = 200, body = schema::ItemResponse<schema::CaStatus>))))]
pub(crate) async fn ca_status(State(shared): State<ApiState>, read: Read) -> ApiResult<Json<ItemResponse<CaStatus>>> {
    rights::check_cluster_read(&read.caller)?;
    Ok(Json(ItemResponse::from_one(shared.backends.ca.ca_status(&read).await?)))
}

/// Start a CA rotation by adding a new CA, unless a rotation is already in progress. Nodes install the new CA in the
/// background. Operators only.
#[cfg_attr(test, utoipa::path(post, path = "/v1/ca/rotate", tag = "cluster", params(WriteParams),
    responses((status = 200, body = schema::CaStatus))))]
pub(crate) async fn rotate_ca(State(shared): State<ApiState>, write: Write) -> ApiResult<Json<CaStatus>> {
    rights::require_operator(&write.caller)?;
    Ok(Json(shared.backends.ca.rotate_ca(&write).await?))
}

/// Stop trusting the old CA. The response's `impact` lists what stops working; use a dry run to preview it. Operators
/// only.
#[cfg_attr(test, utoipa::path(post, path = "/v1/ca/retire", tag = "cluster", params(WriteParams),
    request_body = schema::RetireCa, responses((status = 200, body = schema::CaStatus))))]
pub(crate) async fn retire_ca(
    State(shared): State<ApiState>,
    write: Write,
    JsonBody(request): JsonBody<RetireCa>,
) -> ApiResult<Json<CaStatus>> {
    rights::require_operator(&write.caller)?;
    let parse = |text: &str| text.parse().map_err(|_| Failure::invalid("fingerprint", text, "64 hexadecimal digits"));
    let expected = request.fingerprint.as_deref().map(parse).transpose()?;
    Ok(Json(shared.backends.ca.retire_ca(&write, expected, request.force).await?))
}
