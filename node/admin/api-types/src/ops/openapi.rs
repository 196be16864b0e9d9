//! Describes the operations for the OpenAPI document. Only tests compile this module: nodes serve the checked-in file.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use utoipa::{PartialSchema, ToSchema};

use super::content::{
    BINARY, Binary, Download, Empty, Events, Item, JSON, Json, Lines, OpenMetrics, OptionalJson, Page, Text, Upgrade,
};
use super::operation::Spec;
use super::parameter::{Location, Parameter};
use crate::types::{ItemResponse, List};

/// The named schemas of the OpenAPI document.
pub type Schemas = BTreeMap<String, Value>;

/// An operation's entry in the OpenAPI document.
pub struct Description {
    pub spec: &'static Spec,
    path_fields: Vec<Parameter>,
    object: Value,
}

impl Description {
    pub(super) fn new(spec: &'static Spec, id: &str, tag: &str, doc: &str) -> Self {
        let (summary, details) = doc.split_once("\n\n").unwrap_or((doc, ""));
        let object = json!({ "operationId": id, "tags": [tag], "summary": doc_text(summary) });
        Description { spec, path_fields: Vec::new(), object: with_description(object, details) }
    }

    pub(super) fn path_field<T: PartialSchema>(mut self, name: &'static str, doc: &'static str) -> Self {
        self.path_fields.push(Parameter { name, location: Location::Path, doc, schema: schema_of::<T> });
        self
    }

    pub(super) fn request<C: Describe>(mut self, schemas: &mut Schemas, doc: &str) -> Self {
        if let Some((media_type, schema)) = C::describe(schemas) {
            self.object["requestBody"] =
                with_description(json!({ "content": { media_type: { "schema": schema } } }), doc);
            if C::IS_REQUIRED {
                self.object["requestBody"]["required"] = true.into();
            }
        }
        self
    }

    pub(super) fn response<C: Describe>(mut self, schemas: &mut Schemas, status: u16, doc: &str) -> Self {
        let response = match C::describe(schemas) {
            Some((media_type, schema)) => json!({ "content": { media_type: { "schema": schema } } }),
            None => json!({}),
        };
        self.object["responses"][status.to_string()] = with_description(response, doc);
        self
    }

    /// The OpenAPI operation object.
    pub fn into_json(mut self) -> Value {
        let options = self.spec.options.iter().copied().flatten();
        let query = self.spec.query.unwrap_or_default();
        let parameters: Vec<Value> = options.chain(&self.path_fields).chain(query).map(Parameter::describe).collect();
        if !parameters.is_empty() {
            self.object["parameters"] = parameters.into();
        }
        self.object
    }
}

pub(super) fn schema_of<T: PartialSchema>() -> Value {
    json!(T::schema())
}

impl Parameter {
    /// The OpenAPI parameter object.
    fn describe(&self) -> Value {
        let (place, required, schema) = match (self.location, (self.schema)()) {
            (Location::Optional, schema) => ("query", false, schema),
            (Location::Required, schema) => ("query", true, schema),
            (Location::Repeated, schema) => ("query", false, json!({ "type": "array", "items": schema })),
            (Location::Header, schema) => ("header", false, schema),
            (Location::Path, schema) => ("path", true, schema),
        };
        let parameter = json!({ "name": self.name, "in": place, "required": required, "schema": schema });
        with_description(parameter, self.doc)
    }
}

/// Removes the space that follows each `///`.
fn doc_text(doc: &str) -> String {
    doc.lines().map(|line| line.strip_prefix(' ').unwrap_or(line)).collect::<Vec<_>>().join("\n")
}

/// Adds a description to an OpenAPI object, unless it is empty.
fn with_description(mut object: Value, doc: &str) -> Value {
    if !doc.is_empty() {
        object["description"] = doc_text(doc).into();
    }
    object
}

/// The description of a kind of body.
pub(super) trait Describe {
    /// Whether a request must have this body.
    const IS_REQUIRED: bool = true;

    /// The media type and schema, if the OpenAPI document describes them. Adds the schemas that they refer to.
    fn describe(_schemas: &mut Schemas) -> Option<(&'static str, Value)> {
        None
    }
}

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

impl Describe for Empty {}
impl Describe for Download {}
impl Describe for Upgrade {}

impl<T: ToSchema> Describe for Json<T> {
    fn describe(schemas: &mut Schemas) -> Option<(&'static str, Value)> {
        Some((JSON, register::<T>(schemas)))
    }
}

impl<T: ToSchema> Describe for OptionalJson<T> {
    const IS_REQUIRED: bool = false;

    fn describe(schemas: &mut Schemas) -> Option<(&'static str, Value)> {
        Some((JSON, json!({ "oneOf": [register::<T>(schemas), { "type": "null" }] })))
    }
}

impl<T: ToSchema> Describe for Page<T>
where
    List<T>: ToSchema,
{
    fn describe(schemas: &mut Schemas) -> Option<(&'static str, Value)> {
        Some((JSON, register_generic::<List<T>, T>(schemas, "/properties/items/items")))
    }
}

impl<T: ToSchema> Describe for Item<T>
where
    ItemResponse<T>: ToSchema,
{
    fn describe(schemas: &mut Schemas) -> Option<(&'static str, Value)> {
        Some((JSON, register_generic::<ItemResponse<T>, T>(schemas, "/allOf/0")))
    }
}

impl Describe for Text {
    fn describe(_: &mut Schemas) -> Option<(&'static str, Value)> {
        Some(("text/plain", json!({ "type": "string" })))
    }
}

impl Describe for OpenMetrics {
    fn describe(_: &mut Schemas) -> Option<(&'static str, Value)> {
        Some(("application/openmetrics-text", json!({ "type": "string" })))
    }
}

impl Describe for Binary {
    fn describe(_: &mut Schemas) -> Option<(&'static str, Value)> {
        Some((BINARY, json!({ "type": "string" })))
    }
}

impl<T: ToSchema> Describe for Lines<T> {
    fn describe(schemas: &mut Schemas) -> Option<(&'static str, Value)> {
        Some(("application/x-ndjson", register::<T>(schemas)))
    }
}

impl<T: ToSchema> Describe for Events<T> {
    fn describe(schemas: &mut Schemas) -> Option<(&'static str, Value)> {
        Some(("text/event-stream", register::<T>(schemas)))
    }
}
