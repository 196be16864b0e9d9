//! Parses JSON with comments and trailing commas, and records each value's position. Pure.

use serde_json::Value;

use crate::tree::{Content, Node};

const DEPTH_MAX: usize = 64;

#[derive(Debug)]
pub(crate) struct SyntaxError {
    pub(crate) offset: usize,
    pub(crate) message: &'static str,
}

struct Parser<'a> {
    text: &'a str,
    offset: usize,
}

pub(crate) fn parse(text: &str) -> Result<Node, SyntaxError> {
    let mut parser = Parser { text, offset: 0 };
    let root = parser.value(0)?;
    if parser.skip_space()?.is_empty() { Ok(root) } else { Err(parser.error("expected the end of the file")) }
}

/// The length of the string, number or keyword that starts a text.
fn scalar_length(text: &str) -> usize {
    if !text.starts_with('"') {
        return text.find(|c: char| !c.is_ascii_alphanumeric() && !"+-.".contains(c)).unwrap_or(text.len());
    }
    let mut is_escaped = false;
    for (at, byte) in text.bytes().enumerate().skip(1) {
        if byte == b'"' && !is_escaped {
            return at + 1;
        }
        is_escaped = byte == b'\\' && !is_escaped;
    }
    text.len()
}

impl<'a> Parser<'a> {
    fn error(&self, message: &'static str) -> SyntaxError {
        SyntaxError { offset: self.offset, message }
    }

    /// Skips white space and comments, and returns the remaining text.
    fn skip_space(&mut self) -> Result<&'a str, SyntaxError> {
        loop {
            let rest = self.text[self.offset..].trim_start();
            self.offset = self.text.len() - rest.len();
            if rest.starts_with("//") {
                self.offset += rest.find(['\n', '\r']).unwrap_or(rest.len());
            } else if let Some(comment) = rest.strip_prefix("/*") {
                self.offset += 4 + comment.find("*/").ok_or_else(|| self.error("unterminated comment"))?;
            } else {
                return Ok(rest);
            }
        }
    }

    fn accept(&mut self, token: char) -> Result<bool, SyntaxError> {
        let is_next = self.skip_space()?.starts_with(token);
        self.offset += usize::from(is_next);
        Ok(is_next)
    }

    fn scalar(&mut self) -> Result<Value, SyntaxError> {
        let rest = self.skip_space()?;
        let token = &rest[..scalar_length(rest)];
        let message = if rest.starts_with('"') { "invalid string" } else { "expected a value" };
        let value = serde_json::from_str(token).map_err(|_| self.error(message))?;
        self.offset += token.len();
        Ok(value)
    }

    fn key(&mut self) -> Result<String, SyntaxError> {
        if !self.skip_space()?.starts_with('"') {
            return Err(self.error("expected a key in double quotes, or '}'"));
        }
        let key = self.scalar()?.as_str().unwrap_or_default().to_owned();
        if self.accept(':')? { Ok(key) } else { Err(self.error("expected ':'")) }
    }

    /// Consumes the comma after an item, which the last item can omit.
    fn separator(&mut self, close: char, message: &'static str) -> Result<(), SyntaxError> {
        if self.accept(',')? || self.skip_space()?.starts_with(close) { Ok(()) } else { Err(self.error(message)) }
    }

    fn value(&mut self, depth: usize) -> Result<Node, SyntaxError> {
        self.skip_space()?;
        let offset = self.offset;
        let content = if depth > DEPTH_MAX {
            return Err(self.error("values are nested too deeply"));
        } else if self.accept('{')? {
            let mut entries = Vec::new();
            while !self.accept('}')? {
                entries.push((self.key()?, self.value(depth + 1)?));
                self.separator('}', "expected ',' or '}'")?;
            }
            Content::Table(entries)
        } else if self.accept('[')? {
            let mut items = Vec::new();
            while !self.accept(']')? {
                items.push(self.value(depth + 1)?);
                self.separator(']', "expected ',' or ']'")?;
            }
            Content::List(items)
        } else {
            Content::Scalar(self.scalar()?)
        };
        Ok(Node { offset, content })
    }
}
