//! Sends declared operations.

use bytes::Bytes;
use hyper::http::header::CONTENT_TYPE;
use hyper::http::{HeaderValue, Method};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;

use super::{Body, Client, ClientRequest, ResponseStream, parse};
use crate::failure::Failure;
use crate::ops::content::{Binary, Events, StreamContent, Upgrade};
use crate::ops::{Call, JsonOperation, Operation, ServiceUrl};

impl Client {
    /// Sends a request and parses the response. A write has an idempotency key.
    ///
    /// # Errors
    /// The problem that the node reports, `unreachable` or `timeout`.
    pub async fn call<O: JsonOperation>(&mut self, call: Call<O>) -> Result<O::Output, Failure> {
        self.call_as(call).await
    }

    /// Like [`Client::call`], but parses the response as `T`: a subset of its fields, or a `Value` that keeps unknown
    /// ones.
    pub async fn call_as<T: DeserializeOwned>(&mut self, call: Call<impl Sized>) -> Result<T, Failure> {
        parse(&self.call_bytes(call).await?)
    }

    /// Like [`Client::call_as`], but returns `None` for status 204.
    pub async fn call_optional<T: DeserializeOwned>(&mut self, call: Call<impl Sized>) -> Result<Option<T>, Failure> {
        let (status, body) = self.fetch(self.prepare(&call)).await?;
        if status == 204 { Ok(None) } else { parse(&body).map(Some) }
    }

    /// Like [`Client::call`], but discards the response body.
    pub async fn call_only<O>(&mut self, call: Call<O>) -> Result<(), Failure> {
        self.call_bytes(call).await.map(drop)
    }

    pub async fn call_text<O>(&mut self, call: Call<O>) -> Result<String, Failure> {
        Ok(String::from_utf8_lossy(&self.call_bytes(call).await?).into_owned())
    }

    pub async fn call_bytes<O>(&mut self, call: Call<O>) -> Result<Bytes, Failure> {
        Ok(self.fetch(self.prepare(&call)).await?.1)
    }

    /// Sends a streamed body, which cannot be retried.
    pub async fn call_upload<O: JsonOperation>(
        &mut self,
        call: Call<O, Binary>,
        body: Body,
    ) -> Result<O::Output, Failure> {
        self.upload(call.target(), body).await
    }

    /// Sends a request and streams the response.
    pub async fn call_stream<O>(&mut self, call: Call<O>) -> Result<ResponseStream, Failure>
    where
        O: Operation<Response: StreamContent>,
    {
        let json = call.given_body().map(|_| (CONTENT_TYPE, HeaderValue::from_static("application/json")));
        let (method, path, body) = (call.method(), call.target().into(), call.http_body());
        self.open_stream(ClientRequest { method, path, body, headers: Vec::from_iter(json) }).await
    }

    /// Streams the events after the cursor `last_event`.
    pub async fn call_events<O, T>(
        &mut self,
        call: Call<O>,
        last_event: Option<&str>,
    ) -> Result<ResponseStream, Failure>
    where
        O: Operation<Response = Events<T>>,
    {
        self.get_stream(call.target(), last_event).await
    }

    /// Upgrades the connection to a two-way byte stream.
    pub async fn call_upgrade<O>(&mut self, call: Call<O>) -> Result<TokioIo<Upgraded>, Failure>
    where
        O: Operation<Response = Upgrade>,
    {
        self.upgrade_with(call.target(), call.http_body()).await
    }

    /// Connects to a port of the service that `service` imports from another site.
    pub async fn connect_import(&mut self, service: &ServiceUrl, port: u16) -> Result<TokioIo<Upgraded>, Failure> {
        self.upgrade_with(&service.import_path(port), Bytes::from_static(b"{}")).await
    }

    fn prepare<O>(&self, call: &Call<O>) -> ClientRequest {
        let headers = if call.method() == Method::GET { vec![] } else { self.write_headers(call.content_type()) };
        ClientRequest { method: call.method(), path: call.target().into(), body: call.http_body(), headers }
    }
}
