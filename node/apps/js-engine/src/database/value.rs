//! Statements, results and their JSON form.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rusqlite::types::{Assign, ToSql, ValueRef};
use serde::de::{self, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use crate::limits::RESULT_VALUE_BYTES;

#[derive(Debug, Deserialize)]
pub struct Statement {
    #[serde(deserialize_with = "lossy_text")]
    pub sql: String,
    #[serde(default)]
    pub params: Vec<SqlValue>,
}

impl Statement {
    /// Miniflare binds every JavaScript number as REAL, so a TEXT column stores 42 as `42.0`.
    pub(super) fn bind_numbers_as_real(&mut self) {
        for param in &mut self.params {
            if let SqlValue::Integer(number) = *param {
                *param = SqlValue::Real(number as f64);
            }
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct StatementResult {
    pub columns: Vec<String>,
    pub rows: Vec<Vec<SqlValue>>,
    pub meta: Meta,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Meta {
    /// Milliseconds.
    pub duration: f64,
    pub changes: u64,
    pub last_row_id: i64,
    pub changed_db: bool,
    /// Rows returned. D1 counts the rows scanned, which stock SQLite does not report.
    pub rows_read: u64,
    /// Rows changed, including by triggers and foreign keys.
    pub rows_written: u64,
    /// Size of the database, in bytes.
    pub size_after: u64,
}

/// In JSON, a blob is an array of numbers, as in D1. An object with a `base64` field is also accepted.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(untagged)]
pub enum SqlValue {
    Null,
    Integer(i64),
    Real(f64),
    Text(String),
    Blob(Vec<u8>),
}

impl SqlValue {
    /// The amount that the value counts towards the result limit. Blobs grow in JSON.
    pub(super) fn charged_bytes(&self) -> usize {
        RESULT_VALUE_BYTES
            + match self {
                SqlValue::Text(text) => text.len(),
                SqlValue::Blob(bytes) => 2 * bytes.len(),
                _ => 0,
            }
    }
}

impl From<ValueRef<'_>> for SqlValue {
    fn from(value: ValueRef<'_>) -> Self {
        match value {
            ValueRef::Null => SqlValue::Null,
            ValueRef::Integer(number) => SqlValue::Integer(number),
            ValueRef::Real(number) => SqlValue::Real(number),
            ValueRef::Text(text) => SqlValue::Text(String::from_utf8_lossy(text).into_owned()),
            ValueRef::Blob(bytes) => SqlValue::Blob(bytes.to_vec()),
        }
    }
}

impl ToSql for SqlValue {
    fn to_sql(&self, target: Assign) -> rusqlite::Result<()> {
        let value = match self {
            SqlValue::Null => ValueRef::Null,
            SqlValue::Integer(number) => ValueRef::Integer(*number),
            SqlValue::Real(number) => ValueRef::Real(*number),
            SqlValue::Text(text) => ValueRef::Text(text.as_bytes()),
            SqlValue::Blob(bytes) => ValueRef::Blob(bytes),
        };
        value.to_sql(target)
    }
}

// A derived untagged enum would buffer 32 bytes for each byte of a blob.
impl<'de> Deserialize<'de> for SqlValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = <&RawValue>::deserialize(deserializer)?.get();
        // serde_json may round the last digit of a float, so numbers are parsed here.
        match json.parse().map(SqlValue::Integer).or_else(|_| json.parse().map(SqlValue::Real)) {
            Ok(number) => Ok(number),
            Err(_) => {
                let mut parser = serde_json::Deserializer::from_str(json);
                let value = match json.starts_with('"') {
                    true => lossy_text(&mut parser).map(SqlValue::Text),
                    false => parser.deserialize_any(ValueVisitor),
                };
                value.map_err(de::Error::custom)
            }
        }
    }
}

/// Reads a JavaScript string, which may have a lone surrogate. serde_json accepts one only in bytes.
fn lossy_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    deserializer.deserialize_bytes(TextVisitor)
}

struct TextVisitor;

impl Visitor<'_> for TextVisitor {
    type Value = String;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a string")
    }
    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<String, E> {
        Ok(String::from_utf8_lossy(bytes).into_owned())
    }
}

struct ValueVisitor;

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = SqlValue;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("null, a number, a string or an array of bytes")
    }
    fn visit_unit<E>(self) -> Result<SqlValue, E> {
        Ok(SqlValue::Null)
    }
    fn visit_bool<E>(self, flag: bool) -> Result<SqlValue, E> {
        Ok(SqlValue::Integer(flag.into()))
    }
    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<SqlValue, A::Error> {
        let mut bytes = Vec::new();
        // An Int8Array has negative elements.
        while let Some(number) = items.next_element::<i64>()? {
            let byte = u8::try_from(number).or_else(|_| i8::try_from(number).map(i8::cast_unsigned));
            bytes.push(byte.map_err(|_| de::Error::custom(format!("invalid byte {number} in a blob")))?);
        }
        Ok(SqlValue::Blob(bytes))
    }
    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<SqlValue, A::Error> {
        match fields.next_entry::<String, String>()? {
            Some((name, text)) if name == "base64" => {
                STANDARD.decode(text).map(SqlValue::Blob).map_err(de::Error::custom)
            }
            _ => Err(de::Error::missing_field("base64")),
        }
    }
}
