//! Files of variables, as wrangler reads `.dev.vars`. Unlike in a compose file's `.env`, `$` has no meaning. Pure.

use std::collections::BTreeMap;

use crate::error::{Error, Result};

const BLANKS: [char; 2] = [' ', '\t'];

/// Splits text after its leading name.
fn split_name(text: &str) -> (&str, &str) {
    let is_part = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    text.split_at(text.find(|c: char| !is_part(c)).unwrap_or(text.len()))
}

/// Whether at most a comment remains on the line.
fn is_line_end(text: &str) -> bool {
    matches!(text.trim_start_matches(BLANKS).chars().next(), None | Some('#' | '\n'))
}

fn next_line(text: &str) -> &str {
    text.split_once('\n').map_or("", |(_, rest)| rest)
}

/// The length of a leading quoted value, which can span lines. A quote after a backslash closes it only if no later one
/// does.
fn quoted_length(text: &str, quote: char) -> Option<usize> {
    let mut length = None;
    for (at, _) in text.match_indices(quote).skip(1) {
        if is_line_end(&text[at + 1..]) {
            length = Some(at + 1);
        }
        if !text[..at].ends_with('\\') {
            break;
        }
    }
    length
}

/// Returns the leading value, and the text after it.
fn split_value(text: &str) -> (String, &str) {
    let quote = text.chars().next().filter(|c| "\"'`".contains(*c));
    let length = quote.and_then(|quote| quoted_length(text, quote)).or_else(|| text.find(['#', '\n']));
    let (value, rest) = text.split_at(length.unwrap_or(text.len()));
    let value = value.trim();
    let value = quote.and_then(|quote| value.strip_prefix(quote)?.strip_suffix(quote)).unwrap_or(value);
    (if quote == Some('"') { value.replace("\\n", "\n").replace("\\r", "\r") } else { value.to_owned() }, rest)
}

/// Parses `NAME=value` lines. Wrangler skips other lines, which would hide a typo, so they are errors here. An error
/// does not quote the line, since it may hold a secret.
pub fn parse_variables(file: &str, text: &str) -> Result<BTreeMap<String, String>> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let (mut variables, mut rest) = (BTreeMap::new(), text.trim_start());
    while !rest.is_empty() {
        let (mut name, mut after) = split_name(rest);
        if name == "export" && !split_name(after.trim_start_matches(BLANKS)).0.is_empty() {
            (name, after) = split_name(after.trim_start_matches(BLANKS));
        }
        let value = after.trim_start_matches(BLANKS).strip_prefix(['=', ':']).filter(|_| !name.is_empty());
        if let Some(value) = value {
            let (value, remaining) = split_value(value.trim_start_matches(BLANKS));
            variables.insert(name.to_owned(), value);
            after = remaining;
        } else if !is_line_end(after) {
            let line = 1 + text[..text.len() - rest.len()].matches('\n').count();
            return Err(Error::Config { file: file.to_owned(), line, message: "expected NAME=value".to_owned() });
        }
        rest = next_line(after).trim_start();
    }
    Ok(variables)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_those_that_wrangler_reads() {
        for (line, expected) in [
            ("A=pa$word", "pa$word"),
            ("A=\"pa${word}\" # comment", "pa${word}"),
            ("export A = two words  ", "two words"),
            ("A: b", "b"),
            ("A=", ""),
            ("A=a#b", "a"),
            ("A='a#b\\n'", "a#b\\n"),
            ("A=`it's \"x\"`", "it's \"x\""),
            ("A=\"a\\nb\\t\\\"c\"", "a\nb\\t\\\"c"),
            ("A=\"first\nsecond\"", "first\nsecond"),
            ("A=\"C:\\dir\\\"", "C:\\dir\\"),
            ("A=\"{\"a\":1}\"", "{\"a\":1}"),
            ("A='open", "'open"),
            ("A=1\nA=2", "2"),
        ] {
            for end in ["\n", "\r\n", "\r"] {
                let text = format!("# comment\n\n\t{line}\nUNSET\nZ=\"z\"").replace('\n', end);
                let variables = parse_variables("f", &text).unwrap();
                assert_eq!(Vec::from_iter(variables.values().map(String::as_str)), [expected, "z"], "{text:?}");
            }
        }
    }

    #[test]
    fn error_has_the_line_but_not_its_text() {
        assert_eq!(parse_variables("f", "A=1\r\rmy secret\r").unwrap_err().to_string(), "f:3: expected NAME=value");
    }
}
