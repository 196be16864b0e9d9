//! The kinds of request and response bodies. These types have no values; they only appear in declarations.

use std::marker::PhantomData;

use crate::types::{ItemResponse, List};

/// A kind of body.
pub trait Content {}

/// A body that is one JSON value.
pub trait JsonContent {
    type Value;
}

/// A response that is read while it arrives.
pub trait StreamContent {}

/// No body.
pub enum Empty {}
pub struct Json<T>(PhantomData<T>);
/// JSON, or no body.
pub struct OptionalJson<T>(PhantomData<T>);
/// A [`List`] in JSON.
pub struct Page<T>(PhantomData<T>);
/// An [`ItemResponse`] in JSON.
pub struct Item<T>(PhantomData<T>);
pub enum Text {}
pub enum OpenMetrics {}
/// Bytes in a request.
pub enum Binary {}
/// Bytes in a response.
pub enum Download {}
/// One JSON value per line.
pub struct Lines<T>(PhantomData<T>);
/// Server-sent events with JSON data.
pub struct Events<T>(PhantomData<T>);
/// A switch to a two-way byte stream.
pub enum Upgrade {}

pub(super) const JSON: &str = "application/json";
pub(super) const BINARY: &str = "application/octet-stream";

impl Content for Empty {}
impl<T> Content for Json<T> {}
impl<T> Content for OptionalJson<T> {}
impl<T> Content for Page<T> {}
impl<T> Content for Item<T> {}
impl Content for Text {}
impl Content for OpenMetrics {}
impl Content for Binary {}
impl Content for Download {}
impl<T> Content for Lines<T> {}
impl<T> Content for Events<T> {}
impl Content for Upgrade {}

impl<T> JsonContent for Json<T> {
    type Value = T;
}

impl<T> JsonContent for OptionalJson<T> {
    type Value = Option<T>;
}

impl<T> JsonContent for Page<T> {
    type Value = List<T>;
}

impl<T> JsonContent for Item<T> {
    type Value = ItemResponse<T>;
}

impl StreamContent for Download {}
impl<T> StreamContent for Lines<T> {}
impl<T> StreamContent for Events<T> {}
