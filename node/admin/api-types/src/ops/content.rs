//! The kinds of request and response bodies. These types have no values; they only appear in declarations.

use std::collections::BTreeMap;
use std::marker::PhantomData;

use serde_json::{Value, json};
use utoipa::ToSchema;

use crate::types::{ItemResponse, List};

/// The named schemas of the OpenAPI document.
pub type Schemas = BTreeMap<String, Value>;

/// A kind of body.
pub trait Content {
    /// Whether a request must have this body.
    const IS_REQUIRED: bool = true;

    /// The media type and schema, if the OpenAPI document describes them. Adds the schemas that they refer to.
    fn describe(_schemas: &mut Schemas) -> Option<(&'static str, Value)> {
        None
    }
}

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

/// Adds the schema of `T` under `name`, with the schemas that it refers to, and returns a reference to it.
fn register_as<T: ToSchema>(schemas: &mut Schemas, name: &str) -> Value {
    let mut all = vec![(name.to_owned(), T::schema())];
    T::schemas(&mut all);
    schemas.extend(all.into_iter().map(|(name, schema)| (name, json!(schema))));
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

fn register<T: ToSchema>(schemas: &mut Schemas) -> Value {
    register_as::<T>(schemas, &T::name())
}

/// Registers a generic type `W` with the argument `T`, under a name such as `List_Machine`. The schema of `T` is
/// inlined at the JSON pointer `place`.
fn register_generic<W: ToSchema, T: ToSchema>(schemas: &mut Schemas, place: &str) -> Value {
    let name = format!("{}_{}", W::name(), T::name());
    register::<T>(schemas);
    let reference = register_as::<W>(schemas, &name);
    let argument = schemas.get_mut(&name).and_then(|schema| schema.pointer_mut(place));
    *argument.expect("the generic type contains its argument") = json!(T::schema());
    reference
}

impl Content for Empty {}
impl Content for Download {}
impl Content for Upgrade {}

impl<T: ToSchema> Content for Json<T> {
    fn describe(schemas: &mut Schemas) -> Option<(&'static str, Value)> {
        Some((JSON, register::<T>(schemas)))
    }
}

impl<T: ToSchema> Content for OptionalJson<T> {
    const IS_REQUIRED: bool = false;

    fn describe(schemas: &mut Schemas) -> Option<(&'static str, Value)> {
        Some((JSON, json!({ "oneOf": [register::<T>(schemas), { "type": "null" }] })))
    }
}

impl<T: ToSchema> Content for Page<T>
where
    List<T>: ToSchema,
{
    fn describe(schemas: &mut Schemas) -> Option<(&'static str, Value)> {
        Some((JSON, register_generic::<List<T>, T>(schemas, "/properties/items/items")))
    }
}

impl<T: ToSchema> Content for Item<T>
where
    ItemResponse<T>: ToSchema,
{
    fn describe(schemas: &mut Schemas) -> Option<(&'static str, Value)> {
        Some((JSON, register_generic::<ItemResponse<T>, T>(schemas, "/allOf/0")))
    }
}

impl Content for Text {
    fn describe(_: &mut Schemas) -> Option<(&'static str, Value)> {
        Some(("text/plain", json!({ "type": "string" })))
    }
}

impl Content for OpenMetrics {
    fn describe(_: &mut Schemas) -> Option<(&'static str, Value)> {
        Some(("application/openmetrics-text", json!({ "type": "string" })))
    }
}

impl Content for Binary {
    fn describe(_: &mut Schemas) -> Option<(&'static str, Value)> {
        Some((BINARY, json!({ "type": "string" })))
    }
}

impl<T: ToSchema> Content for Lines<T> {
    fn describe(schemas: &mut Schemas) -> Option<(&'static str, Value)> {
        Some(("application/x-ndjson", register::<T>(schemas)))
    }
}

impl<T: ToSchema> Content for Events<T> {
    fn describe(schemas: &mut Schemas) -> Option<(&'static str, Value)> {
        Some(("text/event-stream", register::<T>(schemas)))
    }
}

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
