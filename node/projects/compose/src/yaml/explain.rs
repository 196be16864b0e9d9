//! Turns YAML parser errors into helpful messages. The parser reports where it stopped, which may be one line after the
//! cause.

use std::sync::Arc;

use granit_parser::{ErrorKind, ScanError};

use crate::error::{ComposeError, Location};

/// Converts a parser error, adding the likely cause and a hint.
pub(crate) fn explain(file: &Arc<str>, text: &str, error: &ScanError) -> ComposeError {
    let lines: Vec<&str> = text.lines().collect();
    let (line, column) = (error.marker().line().max(1), error.marker().col() + 1);
    let error_at = |(line, column): (usize, usize), message: &str, hint: &str| {
        ComposeError::at(&Location { file: file.clone(), line, column }, message).hint(hint)
    };
    if let Some(location) = find_tab_indent(&lines, line) {
        return error_at(location, "tabs are not allowed in YAML indentation", "replace the tabs with spaces");
    }
    let current = lines.get(line - 1).copied().unwrap_or_default();
    let rest: String = current.chars().skip(column - 1).collect();
    match error.kind() {
        ErrorKind::UnknownAnchor => {
            let name: String = rest.chars().skip(1).take_while(|letter| !" \t,]}".contains(*letter)).collect();
            let hint = format!("define &{name} earlier in this file");
            error_at((line, column), &format!("undefined anchor &{name}"), &hint)
        }
        ErrorKind::MissingAnchorOrAliasName | ErrorKind::UnexpectedCharacter { .. } => {
            let first = rest.chars().next().unwrap_or_default();
            error_at(
                (line, column),
                &format!("a value that starts with {first} must be quoted"),
                "use the format KEY: 'VALUE'",
            )
        }
        ErrorKind::InvalidTrailingSingleQuotedScalar | ErrorKind::InvalidTrailingDoubleQuotedScalar => {
            let hint = "check this line and earlier lines for a missing quote";
            error_at((line, column), "unexpected text after the closing quote", hint)
        }
        ErrorKind::ExpectedBlockSequenceEntry => {
            let hint = "start the line with a dash, or write all items as KEY: VALUE";
            error_at((line, column), "expected a list item, found a key", hint)
        }
        ErrorKind::MappingValueNotAllowed
        | ErrorKind::SimpleKeyExpected
        | ErrorKind::ExpectedBlockMappingKey
        | ErrorKind::InvalidIndentation => {
            let (location, message, hint) = explain_misplaced_key(&lines, line, column);
            error_at(location, message, hint)
        }
        _ => error_at(
            (line, column),
            &error.info(),
            "check for a missing space after a colon, a missing quote, or inconsistent indentation",
        ),
    }
}

/// If the error is at or just before a tab-indented line, returns the line and column of the first tab in that run of
/// lines.
fn find_tab_indent(lines: &[&str], line: usize) -> Option<(usize, usize)> {
    let tab = |line: &str| line[..line.len() - line.trim_start().len()].find('\t');
    let mut near = line - 1..lines.len().min(line + 1);
    let found = near.find(|at| tab(lines[*at]).is_some())?;
    let above = lines[..found].iter().rev().take_while(|line| tab(line).is_some()).count();
    let first = found - above;
    Some((first + 1, tab(lines[first]).unwrap_or(0) + 1))
}

/// Explains a key or value that the parser did not expect: the cause is in that line, or in the one above.
fn explain_misplaced_key(lines: &[&str], line: usize, column: usize) -> ((usize, usize), &'static str, &'static str) {
    let has_content = |text: &&str| !text.trim().is_empty() && !text.trim_start().starts_with('#');
    let current = lines.get(line - 1).copied().unwrap_or_default();
    // The parser counts a lone carriage return as the end of a line, unlike `lines()`. So the line number may be too
    // high here.
    let above = (1..line).rev().find(|line| lines.get(line - 1).is_some_and(has_content));
    let indent = |text: &str| text.chars().take_while(|letter| letter.is_whitespace()).count();
    if current.chars().take(column - 1).collect::<String>().contains(": ") {
        return (
            (line, column),
            "unexpected second colon on this line",
            "quote the value, or move the nested key to the next line",
        );
    }
    for line in [Some(line), above].into_iter().flatten() {
        let text = lines.get(line - 1).copied().unwrap_or_default();
        let key = text.trim();
        let end =
            key.find(|letter: char| !letter.is_ascii_alphanumeric() && !"_.-".contains(letter)).unwrap_or(key.len());
        let location = (line, indent(text) + end + 1);
        match key[end..].strip_prefix(':') {
            _ if end == 0 || key.starts_with('-') => {}
            None if end == key.len() => return (location, "missing colon", "add a colon after the key"),
            Some(rest) if rest.starts_with(|next: char| next.is_whitespace() && !next.is_ascii()) => {
                return (location, "non-breaking space after the colon", "replace it with a regular space");
            }
            Some(rest) if rest.starts_with(|next: char| !next.is_whitespace() && next != '/') => {
                return (location, "missing space after the colon", "use the format KEY: VALUE");
            }
            _ => {}
        }
    }
    let location = (line, indent(current) + 1);
    if current.trim_start().starts_with('-') {
        return (location, "expected a key, found a list item", "indent the item further than its parent key");
    }
    (location, "inconsistent indentation", "align this key with its sibling keys")
}
