//! Typed access to a configuration file, with the file and line in each error. Pure.

use serde_json::Value;
use toml::de::{DeTable, DeValue};

use crate::error::{Error, Result};
use crate::jsonc;
use crate::tree::{Content, Node};

#[derive(Debug)]
pub(crate) struct Document {
    file: String,
    text: String,
    root: Node,
}

static ABSENT: Node = Node { offset: 0, content: Content::Scalar(Value::Null) };

fn error_at(file: &str, text: &str, offset: usize, message: String) -> Error {
    let line = 1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
    Error::Config { file: file.to_owned(), line, message }
}

fn from_toml(offset: usize, value: &DeValue<'_>) -> Node {
    let child = |value: &toml::Spanned<DeValue<'_>>| from_toml(value.span().start, value.get_ref());
    let content = match value {
        DeValue::String(text) => Content::Scalar(text.as_ref().into()),
        DeValue::Integer(number) => Content::Scalar(match i64::from_str_radix(number.as_str(), number.radix()) {
            Ok(integer) => integer.into(),
            Err(_) => number.as_str().parse::<f64>().ok().filter(|_| number.radix() == 10).into(),
        }),
        DeValue::Float(number) => Content::Scalar(number.as_str().parse::<f64>().ok().into()),
        DeValue::Boolean(flag) => Content::Scalar((*flag).into()),
        DeValue::Datetime(date) => Content::Scalar(date.to_string().into()),
        DeValue::Array(items) => Content::List(items.iter().map(child).collect()),
        DeValue::Table(table) => {
            Content::Table(table.iter().map(|(key, value)| (key.get_ref().to_string(), child(value))).collect())
        }
    };
    Node { offset, content }
}

impl Document {
    /// Parses TOML or JSON with comments, depending on the file's extension.
    pub(crate) fn parse(file: &str, text: String) -> Result<Self> {
        let root = if file.to_ascii_lowercase().ends_with(".toml") {
            let table = DeTable::parse(&text).map_err(|error| {
                error_at(file, &text, error.span().map_or(0, |span| span.start), error.message().to_owned())
            })?;
            from_toml(0, &DeValue::Table(table.into_inner()))
        } else {
            jsonc::parse(&text).map_err(|error| error_at(file, &text, error.offset, error.message.to_owned()))?
        };
        if !matches!(root.content, Content::Table(_)) {
            return Err(error_at(file, &text, root.offset, "expected an object".to_owned()));
        }
        Ok(Document { file: file.to_owned(), text, root })
    }

    pub(crate) fn root(&self) -> Field<'_> {
        Field { document: self, node: &self.root, offset: 0, path: String::new() }
    }
}

/// A value of a document, or the place of an absent one. `null` counts as absent.
#[derive(Debug, Clone)]
pub(crate) struct Field<'a> {
    document: &'a Document,
    node: &'a Node,
    /// The position of the value, or of its parent if it is absent.
    offset: usize,
    /// Such as `d1_databases[0].binding`.
    path: String,
}

impl<'a> Field<'a> {
    /// An error about this value. `problem` follows the value's path.
    pub(crate) fn error(&self, problem: &str) -> Error {
        error_at(&self.document.file, &self.document.text, self.offset, format!("{} {problem}", self.path))
    }

    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    pub(crate) fn is_present(&self) -> bool {
        !matches!(self.node.content, Content::Scalar(Value::Null))
    }

    /// Whether the value configures nothing. Generated files list every key with such a value.
    pub(crate) fn is_empty(&self) -> bool {
        match &self.node.content {
            Content::Scalar(value) => value.is_null(),
            Content::List(items) => items.is_empty(),
            Content::Table(_) => self.entries().iter().flatten().all(|(_, value)| value.is_empty()),
        }
    }

    fn member(&self, key: &str, node: Option<&'a Node>) -> Field<'a> {
        let path = if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) };
        let offset = node.map_or(self.offset, |node| node.offset);
        Field { document: self.document, node: node.unwrap_or(&ABSENT), offset, path }
    }

    fn table(&self) -> Result<&'a [(String, Node)]> {
        match &self.node.content {
            Content::Table(entries) => Ok(entries),
            Content::Scalar(Value::Null) => Ok(&[]),
            _ => Err(self.error("must be an object")),
        }
    }

    /// A member of an object. The last duplicate wins, as in JavaScript.
    pub(crate) fn get(&self, key: &str) -> Result<Field<'a>> {
        Ok(self.member(key, self.table()?.iter().rfind(|(name, _)| name == key).map(|(_, node)| node)))
    }

    pub(crate) fn entries(&self) -> Result<Vec<(&'a str, Field<'a>)>> {
        Ok(self.table()?.iter().map(|(key, node)| (key.as_str(), self.member(key, Some(node)))).collect())
    }

    pub(crate) fn items(&self) -> Result<Vec<Field<'a>>> {
        let item = |(index, node): (usize, &'a Node)| Field {
            document: self.document,
            node,
            offset: node.offset,
            path: format!("{}[{index}]", self.path),
        };
        match &self.node.content {
            Content::List(items) => Ok(items.iter().enumerate().map(item).collect()),
            Content::Scalar(Value::Null) => Ok(Vec::new()),
            _ => Err(self.error("must be an array")),
        }
    }

    pub(crate) fn text(&self) -> Result<Option<&'a str>> {
        match &self.node.content {
            Content::Scalar(Value::String(text)) => Ok(Some(text)),
            Content::Scalar(Value::Null) => Ok(None),
            _ => Err(self.error("must be a string")),
        }
    }

    pub(crate) fn required_text(&self) -> Result<&'a str> {
        self.text()?.filter(|text| !text.is_empty()).ok_or_else(|| self.error("is required"))
    }

    pub(crate) fn texts(&self) -> Result<Vec<String>> {
        self.items()?.iter().map(|item| item.required_text().map(str::to_owned)).collect()
    }

    pub(crate) fn flag(&self) -> Result<Option<bool>> {
        match &self.node.content {
            Content::Scalar(Value::Bool(flag)) => Ok(Some(*flag)),
            Content::Scalar(Value::Null) => Ok(None),
            _ => Err(self.error("must be true or false")),
        }
    }

    pub(crate) fn number(&self, min: u32, max: u32) -> Result<Option<f64>> {
        let number = self.to_json().as_f64().filter(|number| (f64::from(min)..=f64::from(max)).contains(number));
        if number.is_none() && self.is_present() {
            return Err(self.error(&format!("must be a number from {min} to {max}")));
        }
        Ok(number)
    }

    /// The position of the value among the allowed strings.
    pub(crate) fn choice(&self, allowed: &[&str]) -> Result<Option<usize>> {
        let Some(text) = self.text()? else { return Ok(None) };
        let position = allowed.iter().position(|name| *name == text);
        position.map(Some).ok_or_else(|| self.error(&format!("is {text:?}: expected one of {}", allowed.join(", "))))
    }

    pub(crate) fn to_json(&self) -> Value {
        self.node.to_json()
    }
}
