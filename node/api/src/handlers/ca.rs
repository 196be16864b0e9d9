//! Rotation of the cluster CA.

use super::ApiState;
use crate::backend::{Read, Write};
use crate::extract::JsonBody;
use crate::failure::Failure;
use crate::ops;
use crate::respond::{ApiResult, Json};
use crate::rights;
use crate::route::{Route, bind};
use crate::types::{CaStatus, ItemResponse, RetireCa};

pub(crate) fn routes() -> Vec<Route> {
    vec![bind(ops::GetCa, ca_status), bind(ops::RotateCa, rotate_ca), bind(ops::RetireCa, retire_ca)]
}

async fn ca_status(shared: ApiState, read: Read) -> ApiResult<Json<ItemResponse<CaStatus>>> {
    rights::check_cluster_read(&read.caller)?;
    Ok(Json(ItemResponse::from_one(shared.backends.ca.ca_status(&read).await?)))
}

async fn rotate_ca(shared: ApiState, write: Write) -> ApiResult<Json<CaStatus>> {
    rights::require_operator(&write.caller)?;
    Ok(Json(shared.backends.ca.rotate_ca(&write).await?))
}

async fn retire_ca(shared: ApiState, write: Write, JsonBody(request): JsonBody<RetireCa>) -> ApiResult<Json<CaStatus>> {
    rights::require_operator(&write.caller)?;
    let parse = |text: &str| text.parse().map_err(|_| Failure::invalid("fingerprint", text, "64 hexadecimal digits"));
    let expected = request.fingerprint.as_deref().map(parse).transpose()?;
    Ok(Json(shared.backends.ca.retire_ca(&write, expected, request.force).await?))
}
