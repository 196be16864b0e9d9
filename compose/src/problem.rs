//! Errors and warnings about a file: the place, the cause, and a hint.

use std::fmt;
use std::sync::Arc;

/// A position in a file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// The file's path, as it is shown to the user.
    pub file: Arc<str>,
    /// Counted from 1.
    pub line: usize,
    /// Counted from 1, in characters.
    pub column: usize,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.file, self.line, self.column)
    }
}

/// Why a file cannot be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The position, unless the problem concerns no line of a file.
    pub place: Option<Place>,
    /// The keys that lead there, such as `services.web.ports`.
    pub path: String,
    /// The cause, and what is expected.
    pub what: String,
    /// A way to fix it.
    pub hint: Option<String>,
    /// The cause is a size limit.
    pub is_too_large: bool,
}

/// The result of an operation on files.
pub type Result<T> = std::result::Result<T, Problem>;

impl Problem {
    /// A problem at a position.
    pub fn at(place: &Place, what: impl Into<String>) -> Self {
        Problem { place: Some(place.clone()), ..Problem::new(what) }
    }

    /// A problem without a position.
    pub fn new(what: impl Into<String>) -> Self {
        Problem { place: None, path: String::new(), what: what.into(), hint: None, is_too_large: false }
    }

    /// Sets the position.
    pub(crate) fn placed(self, place: &Place) -> Self {
        Problem { place: Some(place.clone()), ..self }
    }

    /// Adds a hint.
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Puts `key` before the path, when the error leaves the value of that key.
    pub fn within(mut self, key: &str) -> Self {
        join(&mut self.path, key);
        self
    }
}

impl std::error::Error for Problem {}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_told(f, self.place.as_ref(), &self.path, &self.what)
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
pub struct Remark {
    /// How much it matters.
    pub level: Level,
    /// The position, unless the remark concerns no line of a file.
    pub place: Option<Place>,
    /// The keys that lead there, such as `services.web.ports`.
    pub path: String,
    /// The text of the note.
    pub what: String,
}

impl Remark {
    /// A remark at a position.
    pub fn at(level: Level, place: &Place, path: impl Into<String>, what: impl Into<String>) -> Self {
        Remark { level, place: Some(place.clone()), path: path.into(), what: what.into() }
    }
}

impl fmt::Display for Remark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_told(f, self.place.as_ref(), &self.path, &self.what)
    }
}

impl serde::Serialize for Remark {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        use serde::ser::SerializeStruct;
        let mut fields = serializer.serialize_struct("Remark", 2)?;
        fields.serialize_field("level", &self.level)?;
        fields.serialize_field("message", &self.to_string())?;
        fields.end()
    }
}

fn write_told(f: &mut fmt::Formatter<'_>, place: Option<&Place>, path: &str, what: &str) -> fmt::Result {
    if let Some(place) = place {
        write!(f, "{place}: ")?;
    }
    if !path.is_empty() {
        write!(f, "{path}: ")?;
    }
    f.write_str(what)
}

/// Puts a key before a path.
fn join(path: &mut String, key: &str) {
    if !path.is_empty() && !path.starts_with('[') {
        path.insert(0, '.');
    }
    path.insert_str(0, key);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_says_where() {
        let place = Place { file: "compose.yaml".into(), line: 3, column: 5 };
        let problem = Problem::at(&place, "expected a list").within("[1]").within("ports").within("web");
        assert_eq!(problem.to_string(), "compose.yaml:3:5: web.ports[1]: expected a list");
        assert_eq!(Problem::new("no file").to_string(), "no file");
    }
}
