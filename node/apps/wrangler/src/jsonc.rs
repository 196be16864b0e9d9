//! Parses JSON with comments and trailing commas, and records each value's position. Pure.

use jsonc_parser::ast::Value;
use jsonc_parser::common::{Range, Ranged};
use jsonc_parser::errors::{ParseError, ParseErrorKind};
use jsonc_parser::tokens::Token;
use jsonc_parser::{CollectOptions, ParseOptions, Scanner, ScannerOptions, parse_to_ast};

use crate::tree::{Content, Node};

const DEPTH_MAX: usize = 64;
const TOO_DEEP: &str = "values are nested too deeply";
const INVALID_STRING: &str = "invalid string";
const EXPECTED_KEY: &str = "expected a key in double quotes, or '}'";
const EXPECTED_VALUE: &str = "expected a value";

#[derive(Debug)]
pub(crate) struct SyntaxError {
    pub(crate) offset: usize,
    pub(crate) message: &'static str,
}

pub(crate) fn parse(text: &str) -> Result<Node, SyntaxError> {
    // The other extensions of JSON concern strings and numbers, and `to_node` rejects them.
    let options = ParseOptions {
        allow_loose_object_property_names: false,
        allow_missing_commas: false,
        allow_single_quoted_strings: false,
        ..ParseOptions::default()
    };
    // As in version 0.5, U+0085 is white space and U+FEFF is not. Offsets stay valid, and values come from `text`.
    let masked = text.replace('\u{85}', "  ").replace('\u{feff}', "???");
    let parsed =
        parse_to_ast(&masked, &CollectOptions::default(), &options).map_err(|error| explain(&masked, &error))?;
    to_node(text, &parsed.value.ok_or(SyntaxError { offset: text.len(), message: EXPECTED_VALUE })?, 0)
}

fn scalar<T: serde::de::DeserializeOwned>(text: &str, range: Range) -> Result<T, SyntaxError> {
    let token = &text[range.start..range.end];
    let message = if token.starts_with('"') { INVALID_STRING } else { EXPECTED_VALUE };
    serde_json::from_str(token).map_err(|_| SyntaxError { offset: range.start, message })
}

fn to_node(text: &str, value: &Value<'_>, depth: usize) -> Result<Node, SyntaxError> {
    let child = |value| to_node(text, value, depth + 1);
    let content = match value {
        _ if depth > DEPTH_MAX => return Err(SyntaxError { offset: value.start(), message: TOO_DEEP }),
        Value::Object(object) => {
            let entries = object.properties.iter().map(|it| Ok((scalar(text, it.name.range())?, child(&it.value)?)));
            Content::Table(entries.collect::<Result<_, _>>()?)
        }
        Value::Array(array) => Content::List(array.elements.iter().map(child).collect::<Result<_, _>>()?),
        _ => Content::Scalar(scalar(text, value.range())?),
    };
    Ok(Node { offset: value.start(), content })
}

/// Finds the offending token and what was expected there. The parser reports only what it found.
fn explain(text: &str, error: &ParseError) -> SyntaxError {
    let valid_bytes = match error.kind() {
        ParseErrorKind::UnterminatedArray | ParseErrorKind::UnterminatedObject => text.len(),
        _ => error.range().start,
    };
    let mut scanner = Scanner::new(text, &ScannerOptions::default());
    let (mut open, mut expected) = (Vec::new(), EXPECTED_VALUE);
    while let Ok(Some(token)) = scanner.scan() {
        let range = Range { start: scanner.token_start(), end: scanner.token_end() };
        let is_partial = text[range.end..].starts_with(|c: char| c.is_ascii_alphanumeric() || "+-.".contains(c));
        match token {
            Token::CommentLine(_) | Token::CommentBlock(_) => continue,
            _ if range.end > valid_bytes => break,
            Token::CloseBrace | Token::CloseBracket => drop(open.pop()),
            _ if expected == EXPECTED_VALUE && open.len() > DEPTH_MAX => {
                return SyntaxError { offset: range.start, message: TOO_DEEP };
            }
            Token::Number(_) | Token::Boolean(_) | Token::Null if is_partial => break,
            Token::String(_) | Token::Number(_) if scalar::<serde_json::Value>(text, range).is_err() => break,
            Token::OpenBrace | Token::OpenBracket => open.push(token.clone()),
            _ => {}
        }
        expected = match (token, open.last()) {
            (Token::OpenBrace | Token::Comma, Some(Token::OpenBrace)) => EXPECTED_KEY,
            (Token::OpenBracket | Token::Comma | Token::Colon, _) => EXPECTED_VALUE,
            (Token::String(_), _) if expected == EXPECTED_KEY => "expected ':'",
            (_, Some(Token::OpenBrace)) => "expected ',' or '}'",
            (_, Some(_)) => "expected ',' or ']'",
            (_, None) => "expected the end of the file",
        };
    }
    let offset = scanner.token_start();
    let message = match &text.as_bytes()[offset..] {
        [b'/', b'*', ..] => "unterminated comment",
        [b'"', ..] if matches!(expected, EXPECTED_KEY | EXPECTED_VALUE) => INVALID_STRING,
        _ => expected,
    };
    SyntaxError { offset, message }
}
