//! Requests for operations, independent of the transport.

use std::fmt::Display;
use std::marker::PhantomData;

use bytes::Bytes;
use hyper::Method;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;

use super::content::{BINARY, Binary, Empty, JSON, JsonContent};
use super::parameter::{Accepts, Key, Parameters};

/// A request for the operation `O`. `Missing` is the body that it still lacks: only a `Call<O>` can be sent.
#[must_use]
pub struct Call<O, Missing = Empty> {
    method: Method,
    /// The path and query.
    target: String,
    /// The content type and the content.
    body: Option<(&'static str, Bytes)>,
    types: PhantomData<fn() -> (O, Missing)>,
}

/// Stands for any operation that accepts the parameters `P`, for calls that are chosen at run time.
pub struct Any<P = ()>(PhantomData<P>);

impl<P: Parameters> Accepts<P> for Any<P> {}

impl<O, Missing> Call<O, Missing> {
    pub(super) fn new(method: Method, path: String) -> Self {
        Call { method, target: path, body: None, types: PhantomData }
    }

    /// Appends a query parameter.
    pub fn with<P, T: Display>(self, key: Key<P, T>, value: T) -> Self
    where
        O: Accepts<P>,
    {
        self.append(key.name, &value.to_string())
    }

    /// Appends a query parameter once per value. With an `Option`, that is at most once.
    pub fn with_each<P, T: Display>(self, key: Key<P, T>, values: impl IntoIterator<Item = T>) -> Self
    where
        O: Accepts<P>,
    {
        values.into_iter().fold(self, |call, value| call.append(key.name, &value.to_string()))
    }

    pub(super) fn append(mut self, name: &str, value: &str) -> Self {
        let separator = if self.target.contains('?') { '&' } else { '?' };
        self.target += &format!("{separator}{name}={}", encode_segment(value));
        self
    }

    /// Hides the operation's type. The result accepts no further parameters.
    pub fn erase(self) -> Call<Any, Missing> {
        self.cast()
    }

    /// Hides the operation's type, except that it accepts the parameters `P`.
    pub fn accepting<P>(self) -> Call<Any<P>, Missing>
    where
        O: Accepts<P>,
    {
        self.cast()
    }

    fn cast<Other, StillMissing>(self) -> Call<Other, StillMissing> {
        Call { method: self.method, target: self.target, body: self.body, types: PhantomData }
    }

    pub fn method(&self) -> Method {
        self.method.clone()
    }

    /// The path and query.
    pub fn target(&self) -> &str {
        &self.target
    }

    /// The part of the target after `/v1/tenants/TENANT/`, as site links send it.
    pub fn target_in_tenant(&self) -> Option<&str> {
        Some(self.target.strip_prefix(TENANTS_PREFIX)?.split_once('/')?.1)
    }

    /// The body, if the operation takes one.
    pub fn given_body(&self) -> Option<&Bytes> {
        self.body.as_ref().map(|(_, content)| content)
    }

    pub(crate) fn content_type(&self) -> &'static str {
        self.body.as_ref().map_or(JSON, |(content_type, _)| content_type)
    }

    /// The body to send over HTTP. A write without one sends `{}`.
    pub fn http_body(&self) -> Bytes {
        let default = if self.method == Method::GET { Bytes::new() } else { Bytes::from_static(b"{}") };
        self.given_body().cloned().unwrap_or(default)
    }
}

impl<O, C: JsonContent> Call<O, C> {
    pub fn body(self, body: &C::Value) -> Call<O>
    where
        C::Value: Serialize,
    {
        self.partial_body(body)
    }

    /// Sets a body with only some fields of the declared type. Older nodes reject fields that they do not know, even
    /// with their default values.
    pub fn partial_body(self, body: &impl Serialize) -> Call<O> {
        let json = serde_json::to_vec(body).expect("request bodies have only string keys");
        Call { body: Some((JSON, json.into())), ..self.cast() }
    }
}

impl<O> Call<O, Binary> {
    pub fn bytes(self, bytes: Vec<u8>) -> Call<O> {
        Call { body: Some((BINARY, bytes.into())), ..self.cast() }
    }
}

impl<O, Missing> Clone for Call<O, Missing> {
    fn clone(&self) -> Self {
        Call { method: self.method(), target: self.target.clone(), body: self.body.clone(), types: PhantomData }
    }
}

const TENANTS_PREFIX: &str = "/v1/tenants/";

/// The inverse of [`Call::target_in_tenant`].
pub fn tenant_target(tenant: &str, target_in_tenant: &str) -> String {
    format!("{TENANTS_PREFIX}{tenant}/{target_in_tenant}")
}

/// Percent-encodes a URL path segment or query value.
pub fn encode_segment(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    utf8_percent_encode(text, ESCAPED).to_string()
}
