//! Env files: `.env`, `--env-file` and `env_file`.

use std::collections::BTreeSet;

use super::{Lookup, VariableError, Variables, interpolate};
use crate::budget::{Budget, VALUE_BYTES};
use crate::error::{ComposeError, Location, Result};

/// Parses an env file. Variable references are resolved with `lookup` first, then from earlier lines. A bare name gets
/// its value from `lookup`. Fails on a malformed line or an exceeded size limit.
pub fn parse(file: &str, text: &str, lookup: Lookup<'_>) -> Result<Variables> {
    parse_with_budget(file, text, lookup, &Budget::default())
}

/// Like [`parse`], with a budget that several files share.
pub(crate) fn parse_with_budget(file: &str, text: &str, lookup: Lookup<'_>, budget: &Budget) -> Result<Variables> {
    budget.charge(text.len())?;
    let mut variables = Variables::new();
    let mut rest = text;
    loop {
        rest = rest.trim_start();
        if rest.is_empty() {
            return Ok(variables);
        }
        if rest.starts_with('#') {
            rest = split_line(rest).1;
            continue;
        }
        let before = &text[..text.len() - rest.len()];
        // Compute the line number lazily, only for errors. Doing it for every variable would take quadratic time.
        let location = || Location { file: file.into(), line: before.matches('\n').count() + 1, column: 1 };
        let (name, value) = split_name(rest).map_err(|error| ComposeError::at(&location(), error.to_string()))?;
        let resolve = |name: &str| budget.substitute(|| lookup(name).or_else(|| variables.get(name).cloned()));
        let parsed = match value {
            Some(value) => parse_value(value, &resolve).map(|(value, after)| (Some(value), after)),
            None => Ok((budget.substitute(|| lookup(name)), split_line(rest).1)),
        };
        budget.charge(VALUE_BYTES).map_err(|error| error.with_location(&location()))?;
        let (value, after) = parsed.map_err(|error| {
            ComposeError::at(&location(), format!("{name}: {error}")).hint("use single quotes for a literal value")
        })?;
        variables.extend(value.map(|value| (name.to_owned(), value)));
        rest = after;
    }
}

/// Parses plain `NAME=value` lines. Quotes, dollar signs and backslashes are taken literally.
pub(crate) fn parse_raw(text: &str, budget: &Budget) -> Result<Variables> {
    let pairs = text.lines().filter(|line| !line.trim_start().starts_with('#')).filter_map(|line| line.split_once('='));
    budget.charge(text.len() + pairs.clone().count() * VALUE_BYTES)?;
    Ok(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
}

/// Splits a text into its first line and the rest.
fn split_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

/// Splits off the leading variable name. Also returns the text after the `=` or `:`, or `None` if the name has no
/// value.
fn split_name(text: &str) -> std::result::Result<(&str, Option<&str>), VariableError> {
    let text = match text.strip_prefix("export") {
        Some(rest) if rest.starts_with([' ', '\t']) => rest.trim_start_matches([' ', '\t']),
        _ => text,
    };
    let end = text.find(['=', ':', '\n']).unwrap_or(text.len());
    let name = text[..end].trim();
    let is_allowed = |letter: char| letter.is_alphanumeric() || matches!(letter, '_' | '.' | '-' | '[' | ']');
    if name.is_empty() || !name.chars().all(is_allowed) {
        let excerpt: String = name.chars().take(40).collect();
        return Err(VariableError::InvalidName { excerpt });
    }
    let has_value = text[end..].starts_with(['=', ':']);
    Ok((name, has_value.then(|| text[end + 1..].trim_start_matches([' ', '\t', '\r']))))
}

/// Parses a value. Returns it and the text after its line.
fn parse_value<'a>(text: &'a str, resolve: Lookup<'_>) -> std::result::Result<(String, &'a str), VariableError> {
    let quote = text.chars().next().filter(|first| matches!(first, '"' | '\''));
    let Some(quote) = quote else {
        let (raw, after) = split_line(text);
        let is_comment = |at: usize| at == 0 || raw[..at].ends_with([' ', '\t']);
        let end = raw.match_indices('#').map(|(at, _)| at).find(|at| is_comment(*at)).unwrap_or(raw.len());
        let value = raw[..end].trim_end().replace("\\$", "$$");
        return Ok((interpolate(&value, resolve, &mut BTreeSet::new())?, after));
    };
    let (mut value, mut chars) = (String::new(), text[1..].char_indices());
    let end = loop {
        match chars.next() {
            None => return Err(VariableError::UnclosedQuote),
            Some((at, letter)) if letter == quote => break at + 2,
            Some((_, '\\')) if quote == '"' => match chars.next() {
                Some((_, 'n')) => value.push('\n'),
                Some((_, 'r')) => value.push('\r'),
                Some((_, 't')) => value.push('\t'),
                Some((_, '$')) => value.push_str("$$"),
                Some((_, letter @ ('"' | '\\' | '\''))) => value.push(letter),
                Some((_, letter)) => value.extend(['\\', letter]),
                None => {}
            },
            Some((at, '\\')) if is_escaped_quote(&text[at + 2..]) => {
                value.push('\'');
                chars.next();
            }
            Some((_, letter)) => value.push(letter),
        }
    };
    let (tail, after) = split_line(&text[end..]);
    if !is_blank_or_comment(tail) {
        return Err(VariableError::TextAfterQuote);
    }
    match quote {
        '"' => Ok((interpolate(&value, resolve, &mut BTreeSet::new())?, after)),
        _ => Ok((value, after)),
    }
}

/// Whether the text after a backslash starts with an escaped single quote, as in `'Let\'s go'`. At the end of a line
/// the quote closes the value instead: `'C:\data\'`.
fn is_escaped_quote(text: &str) -> bool {
    let next =
        text.strip_prefix('\'').and_then(|rest| rest.chars().find(|next| *next == '\n' || !next.is_whitespace()));
    !matches!(next, None | Some('\n' | '#'))
}

fn is_blank_or_comment(rest: &str) -> bool {
    let rest = rest.trim();
    rest.is_empty() || rest.starts_with('#')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse_text(text: &str) -> Result<Variables> {
        parse(".env", text, &|name| (name == "SHELL_A").then(|| "a".to_owned()))
    }

    #[test]
    fn variables_are_read_as_compose_reads_them() {
        let text = "# comment\r\nexport A=1 # one\r\nB: two#2\r\nC=\"x ${A}\\n\\$A\" # c\r\nD='$A \\n'\r\nE=\r\n\r\nSHELL_A\r\nNONE\r\n\
            F=${SHELL_A}-${B}\r\nG=\"two\nlines\"\r\nH= # nothing\r\nI=pa$$word";
        let found = parse_text(text).unwrap();
        let all: Vec<(&str, &str)> = found.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let expected = [
            ("A", "1"),
            ("B", "two#2"),
            ("C", "x 1\n$A"),
            ("D", "$A \\n"),
            ("E", ""),
            ("F", "a-two#2"),
            ("G", "two\nlines"),
            ("H", ""),
            ("I", "pa$word"),
            ("SHELL_A", "a"),
        ];
        assert_eq!(all, expected);
    }

    #[test]
    fn special_characters_parse_as_in_the_reference_parser() {
        for (text, name, value) in [
            ("PW='Let\\'s go!'", "PW", "Let's go!"),
            ("PW='\\''", "PW", "'"),
            ("DIR='C:\\data\\' # it's", "DIR", "C:\\data\\"),
            ("PW=abc$%1!", "PW", "abc$%1!"),
            ("HASH=\"$2a$14$1l.Ioz\"", "HASH", "$2a$14$1l.Ioz"),
            ("A.B=1", "A.B", "1"),
            ("A-B[0]: 1", "A-B[0]", "1"),
            ("Größe=1", "Größe", "1"),
        ] {
            let found = parse_text(text).unwrap();
            assert_eq!(found.get(name).map(String::as_str), Some(value), "{text}");
        }
    }

    #[test]
    fn invalid_line_error_has_the_line_number() {
        for (text, cause) in [
            ("A=1\nB C=2", ".env:2:1: invalid variable name \"B C\""),
            ("\n\n=1", ".env:3:1"),
            ("A='x", "unterminated quote"),
            ("A='x' y", "closing quote"),
            ("A=1\nB=${A", ".env:2:1: B: missing closing brace"),
        ] {
            let error = parse_text(text).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn raw_format_keeps_every_character() {
        let found = parse_raw("#x\nA=\"$B\" # c\n", &Budget::default()).unwrap();
        assert_eq!(found.get("A").map(String::as_str), Some("\"$B\" # c"));
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in "[A=:'\"\\\\$#{} \nä]{0,30}") {
            let _ = parse_text(&text);
        }
    }
}
