//! API requests that arrive through a message broker. Each request carries its own token, since the broker itself has
//! no rights in the cluster.

use std::sync::Weak;

use async_trait::async_trait;
use fabric::Code;
use serde::Deserialize;
use serde_json::{Value, json};
use smartnode_api_types::backend::{Method, Result};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::limits::{API_BODY_BYTES_MAX, API_JSON_ALLOWANCE_BYTES, API_REQUEST_TIMEOUT};
use smartnode_api_types::types::Problem;

use crate::handle::Telemetry;
use crate::transport::target::CommandHandler;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Request {
    token: String,
    method: String,
    path: String,
    body: Option<Value>,
}

impl Telemetry {
    async fn execute_command(&self, id: Option<&str>, request: std::result::Result<Vec<u8>, u64>) -> Result<Value> {
        let request = request.map_err(|bytes| {
            Failure::new(
                Code::Invalid,
                format!("command of {bytes} bytes exceeds the limit of {API_BODY_BYTES_MAX} bytes"),
            )
        })?;
        fabric::json::check_memory(&request, API_JSON_ALLOWANCE_BYTES)
            .map_err(|error| Failure::new(Code::TooLarge, format!("command: {error}")))?;
        let parsed = serde_json::from_slice(&request).ok();
        let Request { token, method, path, body } = parsed
            .ok_or_else(|| Failure::invalid("command", "...", "JSON with token, method, path and an optional body"))?;
        let method: Method =
            method.to_uppercase().parse().map_err(|_| Failure::invalid("method", &method, "an HTTP method"))?;
        let caller = self.tenancy.authenticate(&token, None).await?;
        let api = self.api.get().and_then(Weak::upgrade);
        let api = api.ok_or_else(|| Failure::new(Code::NotReady, "this node is stopping"))?;
        let body = body.map(|body| body.to_string()).unwrap_or_default();
        let response =
            tokio::time::timeout(API_REQUEST_TIMEOUT, api.request(&caller, method, &path, body.into(), id)).await;
        let response = response.map_err(|_| Failure::timeout("the command", API_REQUEST_TIMEOUT))??;
        Ok(serde_json::from_slice(&response).unwrap_or_else(|_| json!(String::from_utf8_lossy(&response))))
    }
}

#[async_trait]
impl CommandHandler for Telemetry {
    fn request_bytes_max(&self) -> usize {
        API_BODY_BYTES_MAX
    }

    async fn handle(&self, id: Option<&str>, request: std::result::Result<Vec<u8>, u64>) -> Vec<u8> {
        let response = match self.execute_command(id, request).await {
            Ok(body) => json!({ "ok": true, "body": body }),
            Err(failure) => json!({ "ok": false, "problem": Problem::from(&failure) }),
        };
        response.to_string().into_bytes()
    }
}
