//! Deserialization of request bodies with bounded error messages.

use std::io::Write;

use fabric::json;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Deserializes a JSON value, such as the result of a merge patch. Like the body parser, it accepts `5.0` for the
/// integer 5.
pub fn deserialize_value<T: DeserializeOwned>(value: Value) -> Result<T, serde_json::Error> {
    // Round-trip through text, so that the binary needs only one deserializer per type.
    let text = value.to_string().into_bytes();
    serde_json::from_slice(&json::rewrite_whole_floats(&text).unwrap_or(text)).map_err(without_position)
}

/// The first 1 KiB of the error message, which could otherwise quote a string as long as the body.
pub fn truncated_message(error: &serde_json::Error) -> String {
    let mut buffer = [0; 1_024];
    let mut cursor = std::io::Cursor::new(&mut buffer[..]);
    let ellipsis = if write!(cursor, "{error}").is_ok() { "" } else { "..." };
    let length = cursor.position() as usize;
    format!("{}{ellipsis}", String::from_utf8_lossy(&buffer[..length]))
}

/// Released text: parses a serde error message, since serde exposes the kind of error and the field name only as text.
#[derive(Debug, Clone, Copy)]
pub struct SerdeMessage<'a>(pub &'a str);

impl<'a> SerdeMessage<'a> {
    pub fn is_unknown_field(self) -> bool {
        self.0.starts_with("unknown field")
    }

    pub fn is_missing_field(self) -> bool {
        self.0.starts_with("missing field")
    }

    /// The offending name, followed by the expected ones.
    pub fn quoted_names(self) -> impl Iterator<Item = &'a str> {
        self.0.split('`').skip(1).step_by(2)
    }

    /// Removes a list of three or more expected names.
    pub fn without_name_list(self) -> &'a str {
        self.0.split_once(", expected one of").map_or(self.0, |(found, _)| found)
    }

    pub fn without_expectation(self) -> &'a str {
        self.0.rsplit_once(", expected").map_or(self.0, |(found, _)| found)
    }

    fn without_position(self) -> &'a str {
        self.0.rsplit_once(" at line ").map_or(self.0, |(cause, _)| cause)
    }
}

/// Strips the line and column from an error, since they refer to regenerated JSON rather than the client's request.
pub fn without_position(error: serde_json::Error) -> serde_json::Error {
    let message = truncated_message(&error);
    serde::de::Error::custom(SerdeMessage(&message).without_position())
}
