//! Request extractors: read and write options, pagination and the body. Invalid input is rejected with the offending
//! value.

use std::convert::Infallible;
use std::marker::PhantomData;
use std::str::FromStr;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{FromRequest, FromRequestParts, MatchedPath, Path, Query as UrlQuery, Request};
use axum::http::HeaderMap;
use axum::http::header::IF_MATCH;
use axum::http::request::Parts;
use fabric::model::{MachineState, Name};
use fabric::{Code, IdempotencyKey, Refusal, json};
use serde::de::DeserializeOwned;

use super::backend::{Caller, Query, Read, Rights, Write};
use super::failure::Failure;
use super::rights::{self, roles};
use crate::client::IDEMPOTENCY_KEY;
use crate::json::{SerdeMessage, truncated_message, without_position};
use crate::limits::*;
use crate::operations;
use crate::ops::{self, Accepts, Key, LongPoll, TenantScope};
use crate::respond::{ApiError, ApiResult};
use crate::shared::{ApiState, ResourcePath, TenantPath};

impl FromRequestParts<ApiState> for ApiState {
    type Rejection = Infallible;
    async fn from_request_parts(_: &mut Parts, state: &ApiState) -> Result<Self, Infallible> {
        Ok(state.clone())
    }
}

/// Query parameters in the order of the URL.
struct RawParams(Vec<(String, String)>);

impl RawParams {
    fn from_parts(parts: &Parts) -> Result<Self, Failure> {
        if parts.uri.query().is_none() {
            return Ok(RawParams(Vec::new()));
        }
        let Ok(UrlQuery(pairs)) = UrlQuery::<Vec<(String, String)>>::try_from_uri(&parts.uri) else {
            return Err(Failure::invalid("query", parts.uri.query().unwrap_or(""), "URL-encoded key=value pairs"));
        };
        let route = parts.extensions.get::<MatchedPath>().filter(|_| !pairs.is_empty());
        let Some(route) = route else { return Ok(RawParams(pairs)) };
        let allowed = operations::query_parameters(&parts.method, route.as_str());
        for (index, (key, value)) in pairs.iter().enumerate() {
            if !allowed.contains(&key.as_str()) {
                let message = format!("unknown query parameter {key:?}");
                let hint = match allowed.is_empty() {
                    true => "remove the parameter".to_owned(),
                    false => format!("use one of these parameters: {}", allowed.join(", ")),
                };
                return Err(Refusal::new(Code::UnknownField, message).field(key, value).hint(hint).into());
            }
            // Only `label` may be repeated. For other parameters it would be unclear which value applies.
            if key != "label" && pairs[..index].iter().any(|(other, _)| other == key) {
                let message = format!("duplicate query parameter {key:?}");
                return Err(Refusal::new(Code::Invalid, message).field(key, value).into());
            }
        }
        Ok(RawParams(pairs))
    }

    fn raw_value(&self, key: &str) -> Option<&str> {
        self.0.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_str())
    }

    fn get<T: FromStr>(&self, key: &str, rule: &str) -> Result<Option<T>, Failure> {
        self.raw_value(key).map(|text| text.parse().map_err(|_| Failure::invalid(key, text, rule))).transpose()
    }

    /// Case-insensitive, since Python clients send `True`.
    fn flag(&self, key: &str, default: bool) -> Result<bool, Failure> {
        match self.raw_value(key) {
            Some(text) if text.eq_ignore_ascii_case("true") => Ok(true),
            Some(text) if text.eq_ignore_ascii_case("false") => Ok(false),
            Some(text) => Err(Failure::invalid(key, text, "true or false")),
            None => Ok(default),
        }
    }
}

/// The query of a request for the operation `O`. Only parameters that `O` declares can be read.
pub struct Params<O>(RawParams, PhantomData<fn() -> O>);

impl<O> Params<O> {
    /// Parses the value of `key`. `rule` describes the valid values for the error message.
    pub fn get<T: FromStr>(&self, key: impl DeclaredBy<O>, rule: &str) -> Result<Option<T>, Failure> {
        self.0.get(key.name(), rule)
    }

    /// Parses a boolean, or returns `default` if absent.
    pub fn flag<P>(&self, key: Key<P, bool>, default: bool) -> Result<bool, Failure>
    where
        O: Accepts<P>,
    {
        self.0.flag(key.name, default)
    }

    /// How long an operation waits for each service.
    pub fn deploy_timeout(&self) -> Result<Duration, Failure>
    where
        O: Accepts<ops::DeployOptions>,
    {
        let requested = self.get(ops::DeployOptions::TIMEOUT_MS, "milliseconds")?;
        Ok(requested.map_or(DEPLOY_TIMEOUT, Duration::from_millis).min(DEPLOY_TIMEOUT_MAX))
    }

    /// The long-polling timeout.
    pub fn wait_timeout(&self) -> Result<Duration, Failure>
    where
        O: LongPoll,
    {
        let requested = self.0.get(ops::WaitOptions::TIMEOUT_MS.name, "milliseconds")?;
        Ok(requested.map_or(API_WAIT_MAX, Duration::from_millis).min(API_WAIT_MAX))
    }
}

impl ApiState {
    /// Resolves and authorizes the `tenant` query parameter. `None` means the whole cluster.
    pub fn tenant_scope(
        &self,
        caller: &Caller,
        params: &Params<impl Accepts<TenantScope>>,
    ) -> Result<Option<Name>, Failure> {
        match (params.get::<String>(TenantScope::TENANT, "a name")?, &caller.rights) {
            (Some(tenant), _) => self.authorize_tenant(caller, &tenant).map(Some),
            (None, Rights::Tenant(own)) => Ok(Some(own.clone())),
            (None, _) => rights::require_operator(caller).map(|()| None),
        }
    }
}

/// A query parameter of the operation `O`.
pub trait DeclaredBy<O> {
    fn name(&self) -> &'static str;
}

impl<O: Accepts<P>, P, T> DeclaredBy<O> for Key<P, T> {
    fn name(&self) -> &'static str {
        self.name
    }
}

impl<O> FromRequestParts<ApiState> for Params<O> {
    type Rejection = ApiError;
    async fn from_request_parts(parts: &mut Parts, _: &ApiState) -> ApiResult<Self> {
        Ok(Params(RawParams::from_parts(parts)?, PhantomData))
    }
}

/// Returns the caller if its role allows the operation. Every handler that accesses resources takes a [`Read`] or a
/// [`Write`], so none can skip this check.
fn authorized_caller(parts: &Parts) -> Result<Caller, Failure> {
    let caller = parts.extensions.get::<Caller>().cloned();
    let caller = caller.ok_or_else(|| Failure::new(Code::Unauthenticated, "authentication required"))?;
    let route = parts.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str);
    roles::check_operation(&caller, &parts.method, route)?;
    Ok(caller)
}

impl FromRequestParts<ApiState> for Read {
    type Rejection = ApiError;
    async fn from_request_parts(parts: &mut Parts, _: &ApiState) -> ApiResult<Self> {
        let linearizable = match RawParams::from_parts(parts)?.raw_value("consistency") {
            None | Some("stale") => false,
            Some("linearizable") => true,
            Some(other) => return Err(Failure::invalid("consistency", other, "linearizable or stale").into()),
        };
        Ok(Read { caller: authorized_caller(parts)?, linearizable })
    }
}

/// Returns the idempotency key to store in the ledger. The header is hashed with the method and path, so that reusing
/// it on another endpoint yields a different key.
fn idempotency_key(parts: &Parts) -> Result<Option<IdempotencyKey>, Failure> {
    let Some(value) = parts.headers.get(IDEMPOTENCY_KEY) else { return Ok(None) };
    if value.is_empty() || value.len() > IDEMPOTENCY_KEY_BYTES_MAX {
        let rule = format!("1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes");
        return Err(Failure::invalid("Idempotency-Key", format!("{} bytes", value.len()), rule));
    }
    let mut hasher = blake3::Hasher::new();
    for part in [parts.method.as_str().as_bytes(), parts.uri.path().as_bytes(), value.as_bytes()] {
        hasher.update(&(part.len() as u64).to_le_bytes()).update(part);
    }
    let mut key = [0; 16];
    key.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
    Ok(Some(IdempotencyKey(key)))
}

fn parse_if_match(headers: &HeaderMap) -> Result<Option<u64>, Failure> {
    let Some(value) = headers.get(IF_MATCH) else { return Ok(None) };
    let text = value.to_str().unwrap_or("");
    if text == "*" {
        return Ok(None);
    }
    let digits = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).unwrap_or(text);
    let invalid = || Failure::invalid("If-Match", text, "an ETag (a revision in double quotes)");
    digits.parse().map(Some).map_err(|_| invalid())
}

/// Also confirms the quorum, so that no write can omit it.
impl FromRequestParts<ApiState> for Write {
    type Rejection = ApiError;
    async fn from_request_parts(parts: &mut Parts, api: &ApiState) -> ApiResult<Self> {
        let write = Write {
            caller: authorized_caller(parts)?,
            idempotency: idempotency_key(parts)?,
            if_revision: parse_if_match(&parts.headers)?,
            dry_run: RawParams::from_parts(parts)?.flag("dry_run", false)?,
        };
        let route = parts.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str);
        if !write.dry_run {
            crate::quorum::confirm_or_postpone(api, &parts.method, route).await?;
        }
        Ok(write)
    }
}

fn parse_state(text: &str) -> Result<MachineState, Failure> {
    use serde::de::IntoDeserializer;
    use serde::de::value::{Error, StrDeserializer};
    let deserializer: StrDeserializer<'_, Error> = text.into_deserializer();
    serde::Deserialize::deserialize(deserializer).map_err(|_| {
        let rule = "pending, preparing, running, frozen, restarting, stopped, exited or failed";
        Failure::invalid("state", text, rule)
    })
}

impl FromRequestParts<ApiState> for Query {
    type Rejection = ApiError;
    async fn from_request_parts(parts: &mut Parts, _: &ApiState) -> ApiResult<Self> {
        let params = RawParams::from_parts(parts)?;
        let rule = format!("1 to {API_LIST_MAX}");
        let limit = params.get("limit", &rule)?.unwrap_or(API_LIST_DEFAULT);
        if !(1..=API_LIST_MAX).contains(&limit) {
            return Err(Failure::invalid("limit", limit, rule).into());
        }
        let labels: Vec<_> =
            params.0.iter().filter(|(key, _)| key == "label").map(|(_, text)| parse_label_filter(text)).collect();
        if labels.len() > API_LABEL_FILTERS_MAX {
            return Err(
                Failure::invalid("label", labels.len(), format!("at most {API_LABEL_FILTERS_MAX} filters")).into()
            );
        }
        Ok(Query {
            after: params.raw_value("cursor").map(str::to_owned),
            limit,
            labels,
            state: params.raw_value("state").map(parse_state).transpose()?,
            node: params.raw_value("node").map(str::to_owned),
            omits_members: !params.flag("members", true)?,
            omits_steady: !params.flag("steady", true)?,
        })
    }
}

fn parse_label_filter(text: &str) -> (String, Option<String>) {
    match text.split_once('=') {
        Some((key, value)) => (key.to_owned(), Some(value.to_owned())),
        None => (text.to_owned(), None),
    }
}

pub struct PathParams<T>(pub T);

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for PathParams<T> {
    type Rejection = ApiError;
    async fn from_request_parts(parts: &mut Parts, state: &S) -> ApiResult<Self> {
        match Path::<T>::from_request_parts(parts, state).await {
            Ok(Path(value)) => Ok(PathParams(value)),
            Err(error) => Err(Failure::malformed("path", parts.uri.path(), error.to_string()).into()),
        }
    }
}

impl FromRequestParts<ApiState> for ResourcePath {
    type Rejection = ApiError;
    async fn from_request_parts(parts: &mut Parts, state: &ApiState) -> ApiResult<Self> {
        let PathParams((tenant, name)) = PathParams::<(String, String)>::from_request_parts(parts, state).await?;
        Ok(ResourcePath(tenant, name))
    }
}

impl FromRequestParts<ApiState> for TenantPath {
    type Rejection = ApiError;
    async fn from_request_parts(parts: &mut Parts, state: &ApiState) -> ApiResult<Self> {
        Ok(TenantPath(PathParams::<String>::from_request_parts(parts, state).await?.0))
    }
}

/// The JSON body; an empty one counts as `{}`.
pub struct JsonBody<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for JsonBody<T> {
    type Rejection = ApiError;
    async fn from_request(request: Request<Body>, _: &S) -> ApiResult<Self> {
        let body = read_body(request.into_body(), API_BODY_BYTES_MAX).await?;
        Ok(parse_body(&body, API_JSON_ALLOWANCE_BYTES).map(JsonBody)?)
    }
}

/// Like [`JsonBody`], with higher limits for bodies that contain files.
pub struct BulkBody<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for BulkBody<T> {
    type Rejection = ApiError;
    async fn from_request(request: Request<Body>, _: &S) -> ApiResult<Self> {
        let body = read_body(request.into_body(), API_BULK_BYTES_MAX).await?;
        Ok(parse_body(&body, API_BULK_JSON_ALLOWANCE_BYTES).map(BulkBody)?)
    }
}

/// Reads a whole body, or fails with `too-large`.
pub async fn read_body(body: Body, bytes_max: usize) -> Result<Bytes, Failure> {
    // The admin port has already buffered the body and enforced its limits.
    axum::body::to_bytes(body, bytes_max).await.map_err(|_| too_large(bytes_max))
}

/// Parses a JSON body, unless that would take too much memory. See [`json::check_memory`].
pub(crate) fn parse_body<T: DeserializeOwned>(body: &[u8], allowance_bytes: usize) -> Result<T, Failure> {
    json::check_memory(body, allowance_bytes).map_err(too_many_values)?;
    deserialize_lenient(if body.is_empty() { b"{}" } else { body }).map_err(|error| invalid_json(&error))
}

fn too_many_values(error: json::TooManyValues) -> Failure {
    Failure::new(Code::TooLarge, format!("request body too large: {error}"))
        .hint("reduce the number of JSON objects and list items in the request")
}

/// Deserialises JSON. `5.0` is accepted for 5, as in JSON Schema, since some languages write all numbers as floats.
fn deserialize_lenient<T: DeserializeOwned>(text: &[u8]) -> Result<T, serde_json::Error> {
    serde_json::from_slice(text).or_else(|error| {
        let Some(rewritten) = json::rewrite_whole_floats(text).filter(|_| error.is_data()) else { return Err(error) };
        drop(error);
        serde_json::from_slice(&rewritten).map_err(without_position)
    })
}

/// The failure for a body of unknown size that exceeds its limit.
pub(crate) fn too_large(bytes_max: usize) -> Failure {
    body_too_large(&format!("more than {bytes_max}"), bytes_max)
}

/// The failure for a body of `size` bytes that exceeds its limit.
pub(crate) fn body_too_large(size: &str, bytes_max: usize) -> Failure {
    let limit = fabric::human::bytes(bytes_max as u64);
    Failure::new(
        Code::TooLarge,
        format!("request body of {size} bytes exceeds the limit of {bytes_max} bytes ({limit})"),
    )
    .hint("send a smaller request")
}

/// Error messages longer than this have their list of expected fields removed.
const MESSAGE_BYTES_MAX: usize = 300;

/// Converts a deserialization error to a failure. The field name is parsed from the message, since serde does not
/// expose it otherwise.
pub fn invalid_json(error: &serde_json::Error) -> Failure {
    let text = truncated_message(error);
    let parsed = SerdeMessage(&text);
    // Drop long lists of expected fields. For a machine spec, the list would fill a screen.
    let message = if text.len() > MESSAGE_BYTES_MAX { parsed.without_name_list() } else { &text };
    let unknown = parsed.is_unknown_field();
    let mut refusal = Refusal::new(
        if unknown { Code::UnknownField } else { Code::Invalid },
        format!("invalid request body: {message}"),
    )
    .hint("see /v1/openapi.json for the valid fields");
    if unknown || parsed.is_missing_field() {
        refusal.field = Some(parsed.quoted_names().next().unwrap_or_default().to_owned());
    }
    refusal.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{CreateImage, CreateMachine, CreateTenant, CreateToken, Exec};
    use proptest::prelude::*;

    fn request_parts(uri: &str, header: &[u8]) -> Option<Parts> {
        let mut request = axum::http::Request::builder().uri(uri).body(()).ok()?.into_parts().0;
        let value = axum::http::HeaderValue::from_bytes(header).ok()?;
        request.headers.insert(IF_MATCH, value.clone());
        request.headers.insert(IDEMPOTENCY_KEY, value);
        Some(request)
    }

    #[test]
    fn field_name_is_extracted_from_the_serde_error() {
        let error = serde_json::from_str::<CreateToken>("{\"colour\":1}").unwrap_err();
        let failure = invalid_json(&error);
        assert_eq!((&failure.refusal.code, failure.refusal.field.as_deref()), (&Code::UnknownField, Some("colour")));
    }

    #[test]
    fn integer_may_have_a_decimal_point() {
        let ttl = |text: &str| deserialize_lenient::<CreateToken>(text.as_bytes()).map(|token| token.ttl_ms);
        assert_eq!(ttl("{\"ttl_ms\":60000.0}").unwrap(), ttl("{\"ttl_ms\":60000}").unwrap());
        assert!(ttl("{\"ttl_ms\":6.5}").is_err() && ttl("{\"ttl_ms\":1e300}").is_err());
    }

    #[test]
    fn an_error_does_not_repeat_a_long_value() {
        let body = format!("{{\"ttl_ms\":\"{}\"}}", "é".repeat(50_000));
        let message = parse_body::<CreateToken>(body.as_bytes(), 0).unwrap_err().refusal.message;
        assert!(message.len() < 1_100 && message.ends_with("..."), "{message}");
    }

    proptest! {
        #[test]
        fn arbitrary_bodies_do_not_panic(body in prop::collection::vec(any::<u8>(), 0..200), text in "[{}\\[\\]\":,a-z0-9.-]{0,80}") {
            for bytes in [body.as_slice(), text.as_bytes()] {
                let _ = serde_json::from_slice::<CreateMachine>(bytes).map(|machine| machine.into_model(None).is_ok());
                let _ = serde_json::from_slice::<CreateImage>(bytes).map(|image| image.validate().is_ok());
                let _ = serde_json::from_slice::<CreateToken>(bytes).map(|token| token.validate().is_ok());
                let _ = serde_json::from_slice::<Exec>(bytes).map(|exec| exec.validate().is_ok());
                if let Err(error) = serde_json::from_slice::<CreateTenant>(bytes) {
                    prop_assert!(invalid_json(&error).refusal.message.starts_with("invalid request body: "));
                }
            }
        }

        #[test]
        fn arbitrary_queries_and_headers_do_not_panic(query in "[a-z%=&0-9]{0,60}", header in prop::collection::vec(any::<u8>(), 0..20)) {
            if let Some(parts) = request_parts(&format!("/v1/nodes?{query}"), &header) {
                let params = RawParams::from_parts(&parts).map(|raw| Params::<ops::GetStatus>(raw, PhantomData));
                let _ = params.map(|params| (params.wait_timeout().is_ok(), params.0.flag("follow", true).is_ok()));
                let _ = (parse_if_match(&parts.headers), idempotency_key(&parts));
            }
        }
    }
}
