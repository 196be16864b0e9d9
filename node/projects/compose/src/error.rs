//! Errors and warnings about a file: location, message and hint.

use std::fmt;
use std::sync::Arc;

/// A position in a file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{}:{}:{}", self.file, self.line, self.column)]
pub struct Location {
    /// The file's path, as it is shown to the user.
    pub file: Arc<str>,
    /// Counted from 1.
    pub line: usize,
    /// Counted from 1, in characters.
    pub column: usize,
}

/// An error that makes a file unusable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ComposeError {
    /// `None` if the error concerns no specific line.
    pub location: Option<Location>,
    /// The key path, such as `services.web.ports`.
    pub path: String,
    /// The cause, and what is expected.
    pub message: String,
    /// A suggested fix.
    pub hint: Option<String>,
    /// The cause is a size limit.
    pub is_too_large: bool,
}

pub type Result<T> = std::result::Result<T, ComposeError>;

impl ComposeError {
    pub fn at(location: &Location, message: impl Into<String>) -> Self {
        ComposeError { location: Some(location.clone()), ..ComposeError::new(message) }
    }

    /// An error without a location.
    pub fn new(message: impl Into<String>) -> Self {
        ComposeError { location: None, path: String::new(), message: message.into(), hint: None, is_too_large: false }
    }

    pub(crate) fn with_location(self, location: &Location) -> Self {
        ComposeError { location: Some(location.clone()), ..self }
    }

    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Prepends `key` to the path as the error propagates out of that key's value.
    pub fn within(mut self, key: &str) -> Self {
        prepend_key(&mut self.path, key);
        self
    }
}

impl std::error::Error for ComposeError {}

impl fmt::Display for ComposeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_located(f, self.location.as_ref(), &self.path, &self.message)
    }
}

/// The severity of a diagnostic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Level {
    /// The cluster achieves the same result differently.
    Info,
    /// The cluster ignores the setting.
    Warning,
    /// The setting is unsupported, so the project cannot start.
    Refused,
}

/// A note, warning or rejection about a setting in a valid compose file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diagnostic {
    pub level: Level,
    /// `None` if the diagnostic concerns no specific line.
    pub location: Option<Location>,
    /// The key path, such as `services.web.ports`.
    pub path: String,
    pub message: String,
}

impl Diagnostic {
    pub fn at(level: Level, location: &Location, path: impl Into<String>, message: impl Into<String>) -> Self {
        Diagnostic { level, location: Some(location.clone()), path: path.into(), message: message.into() }
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_located(f, self.location.as_ref(), &self.path, &self.message)
    }
}

impl serde::Serialize for Diagnostic {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        use serde::ser::SerializeStruct;
        let mut fields = serializer.serialize_struct("Remark", 2)?;
        fields.serialize_field("level", &self.level)?;
        fields.serialize_field("message", &self.to_string())?;
        fields.end()
    }
}

fn write_located(f: &mut fmt::Formatter<'_>, location: Option<&Location>, path: &str, message: &str) -> fmt::Result {
    if let Some(location) = location {
        write!(f, "{location}: ")?;
    }
    if !path.is_empty() {
        write!(f, "{path}: ")?;
    }
    f.write_str(message)
}

fn prepend_key(path: &mut String, key: &str) {
    if !path.is_empty() && !path.starts_with('[') {
        path.insert(0, '.');
    }
    path.insert_str(0, key);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_includes_location_and_key_path() {
        let location = Location { file: "compose.yaml".into(), line: 3, column: 5 };
        let problem = ComposeError::at(&location, "expected a list").within("[1]").within("ports").within("web");
        assert_eq!(problem.to_string(), "compose.yaml:3:5: web.ports[1]: expected a list");
        assert_eq!(ComposeError::new("no file").to_string(), "no file");
    }
}
