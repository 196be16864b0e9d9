//! Errors and warnings about a file: the place, the cause, and a hint.

use std::fmt;
use std::sync::Arc;

/// A position in a file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    /// The file's path, as it is shown to the user.
    pub file: Arc<str>,
    /// Counted from 1.
    pub line: usize,
    /// Counted from 1, in characters.
    pub column: usize,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.file, self.line, self.column)
    }
}

/// Why a file cannot be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ComposeError {
    /// The position, unless the problem concerns no line of a file.
    pub location: Option<Location>,
    /// The keys that lead there, such as `services.web.ports`.
    pub path: String,
    /// The cause, and what is expected.
    pub message: String,
    /// A way to fix it.
    pub hint: Option<String>,
    /// The cause is a size limit.
    pub is_too_large: bool,
}

/// The result of an operation on files.
pub type Result<T> = std::result::Result<T, ComposeError>;

impl ComposeError {
    /// A problem at a position.
    pub fn at(location: &Location, message: impl Into<String>) -> Self {
        ComposeError { location: Some(location.clone()), ..ComposeError::new(message) }
    }

    /// A problem without a position.
    pub fn new(message: impl Into<String>) -> Self {
        ComposeError { location: None, path: String::new(), message: message.into(), hint: None, is_too_large: false }
    }

    /// Sets the position.
    pub(crate) fn located(self, location: &Location) -> Self {
        ComposeError { location: Some(location.clone()), ..self }
    }

    /// Adds a hint.
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Puts `key` before the path, when the error leaves the value of that key.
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

/// How much a remark matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Level {
    /// The cluster does it in another way, with the same result.
    Info,
    /// The cluster ignores it.
    Warning,
    /// The cluster cannot do it, so the project cannot be started.
    Refused,
}

/// A note about a file that is valid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diagnostic {
    /// How much it matters.
    pub level: Level,
    /// The position, unless the remark concerns no line of a file.
    pub location: Option<Location>,
    /// The keys that lead there, such as `services.web.ports`.
    pub path: String,
    /// The text of the note.
    pub message: String,
}

impl Diagnostic {
    /// A remark at a position.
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

/// Puts a key before a path.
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
