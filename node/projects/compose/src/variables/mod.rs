//! Variable interpolation: `$A`, `${A:-default}`, `${A:?error}` and `${A:+replacement}`. Expressions can be nested, and
//! `$$` is a literal dollar sign.

pub mod dotenv;

use std::collections::{BTreeMap, BTreeSet};

use crate::budget::Budget;
use crate::error::{ComposeError, Location, Result};
use crate::yaml::{Node, Value};

pub type Variables = BTreeMap<String, String>;
/// Gives the value of a variable.
pub(crate) type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Maximum nesting depth of variable defaults.
const DEPTH_MAX: usize = 16;
/// Maximum number of warnings about unset variables.
const UNSET_WARNINGS_MAX: usize = 1_000;
const HINT: &str = "set variables in the environment or in .env; use $$ for a literal dollar sign";

/// An invalid variable reference, or an invalid line of an env file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum VariableError {
    #[error("variable nesting exceeds the limit of {DEPTH_MAX} levels")]
    TooDeep,
    #[error("missing closing brace in {:?}", .excerpt)]
    UnclosedBrace { excerpt: String },
    #[error("invalid variable reference ${{{}}}: expected ${{NAME}} or ${{NAME:-default}}", .excerpt)]
    InvalidExpression { excerpt: String },
    #[error("required variable {name} is not set{}{why}", if .why.is_empty() { "" } else { ": " })]
    Required { name: String, why: String },
    #[error("invalid variable name {excerpt:?}: expected NAME=value")]
    InvalidName { excerpt: String },
    #[error("unterminated quote")]
    UnclosedQuote,
    #[error("unexpected text after the closing quote")]
    TextAfterQuote,
}

/// Interpolates variables in all values under `node`. Records each unset variable in `unset`, with the location of its
/// first use. Fails on invalid syntax or an unset required variable.
pub(crate) fn interpolate_tree(
    node: &mut Node,
    variables: &Variables,
    unset: &mut BTreeMap<String, Location>,
    budget: &Budget,
) -> Result<()> {
    match &mut node.value {
        Value::Plain(text) | Value::Text(text) if text.contains('$') => {
            let mut missing = BTreeSet::new();
            let expanded = interpolate(text, &|name| budget.substitute(|| variables.get(name).cloned()), &mut missing);
            budget.check().map_err(|error| error.with_location(&node.location))?;
            *text = expanded.map_err(|error| ComposeError::at(&node.location, error.to_string()).hint(HINT))?;
            for name in missing.into_iter().take(UNSET_WARNINGS_MAX.saturating_sub(unset.len())) {
                let first = unset.entry(name).or_insert_with(|| node.location.clone());
                *first = first.clone().min(node.location.clone());
            }
            Ok(())
        }
        Value::List(items) => items.iter_mut().try_for_each(|item| interpolate_tree(item, variables, unset, budget)),
        Value::Map(map) => map
            .iter_mut()
            .try_for_each(|(key, item)| interpolate_tree(item, variables, unset, budget).map_err(|it| it.within(key))),
        _ => Ok(()),
    }
}

/// Substitutes the variables in a string. Fails on a syntax error or an unset required variable.
pub(crate) fn interpolate(
    text: &str,
    lookup: Lookup<'_>,
    unset: &mut BTreeSet<String>,
) -> std::result::Result<String, VariableError> {
    interpolate_at(text, lookup, unset, 0)
}

fn interpolate_at(
    text: &str,
    lookup: Lookup<'_>,
    unset: &mut BTreeSet<String>,
    depth: usize,
) -> std::result::Result<String, VariableError> {
    if depth > DEPTH_MAX {
        return Err(VariableError::TooDeep);
    }
    let (mut expanded, mut rest) = (String::with_capacity(text.len()), text);
    while let Some((before, after)) = rest.split_once('$') {
        expanded.push_str(before);
        if let Some(after) = after.strip_prefix('$') {
            expanded.push('$');
            rest = after;
        } else if after.starts_with('{') {
            let end = closing_brace(after).ok_or_else(|| VariableError::UnclosedBrace { excerpt: excerpt(text) })?;
            expanded.push_str(&eval_braced(&after[1..end], lookup, unset, depth)?);
            rest = &after[end + 1..];
        } else {
            let (name, after) = after.split_at(leading_name_len(after));
            match name {
                // A `$` that is not followed by a variable name is literal, as in `$(date)` or `^a$`.
                "" => expanded.push('$'),
                name => expanded.push_str(&lookup_or_record_unset(name, lookup, unset)),
            }
            rest = after;
        }
    }
    expanded.push_str(rest);
    Ok(expanded)
}

fn excerpt(text: &str) -> String {
    text.chars().take(60).collect()
}

fn lookup_or_record_unset(name: &str, lookup: Lookup<'_>, unset: &mut BTreeSet<String>) -> String {
    lookup(name).unwrap_or_else(|| {
        if unset.len() < UNSET_WARNINGS_MAX {
            unset.insert(name.to_owned());
        }
        String::new()
    })
}

/// Length of the variable's name at the beginning of a text.
fn leading_name_len(text: &str) -> usize {
    let begins = text.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_');
    let end = || text.find(|inner: char| !inner.is_ascii_alphanumeric() && inner != '_').unwrap_or(text.len());
    if begins { end() } else { 0 }
}

/// Finds the `}` that matches the `{` at the start of `text`.
fn closing_brace(text: &str) -> Option<usize> {
    let mut depth = 0;
    let mut previous = '$';
    for (at, letter) in text.char_indices() {
        match letter {
            '{' if previous == '$' => depth += 1,
            '}' if depth == 1 => return Some(at),
            '}' => depth -= 1,
            _ => {}
        }
        previous = letter;
    }
    None
}

/// The value of an expression in braces, such as `A:-b`.
fn eval_braced(
    text: &str,
    lookup: Lookup<'_>,
    unset: &mut BTreeSet<String>,
    depth: usize,
) -> std::result::Result<String, VariableError> {
    let (name, rest) = text.split_at(leading_name_len(text));
    let invalid = || VariableError::InvalidExpression { excerpt: excerpt(text) };
    if name.is_empty() {
        return Err(invalid());
    }
    if rest.is_empty() {
        return Ok(lookup_or_record_unset(name, lookup, unset));
    }
    // With a colon, an empty value counts as unset.
    let (found, rest) = match rest.strip_prefix(':') {
        Some(rest) => (lookup(name).filter(|value| !value.is_empty()), rest),
        None => (lookup(name), rest),
    };
    let mut letters = rest.chars();
    let (operator, operand) = (letters.next(), letters.as_str());
    match (operator, found) {
        (Some('-' | '?'), Some(found)) => Ok(found),
        (Some('-'), None) | (Some('+'), Some(_)) => interpolate_at(operand, lookup, unset, depth + 1),
        (Some('+'), None) => Ok(String::new()),
        (Some('?'), None) => {
            let why = interpolate_at(operand, lookup, unset, depth + 1)?;
            Err(VariableError::Required { name: name.to_owned(), why })
        }
        _ => Err(invalid()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn expand(text: &str) -> std::result::Result<String, VariableError> {
        let lookup = |name: &str| match name {
            "A" => Some("a".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        };
        interpolate(text, &lookup, &mut BTreeSet::new())
    }

    #[test]
    fn interpolation_follows_the_specification() {
        for (text, expected) in [
            ("$A-${A}b$$A", "a-ab$A"),
            ("${EMPTY:-b}${EMPTY-b}${NONE-c}", "bc"),
            ("${A:+b}${EMPTY:+b}${EMPTY+c}${NONE+d}", "bc"),
            ("${NONE:-${EMPTY:-${A}}}!", "a!"),
            ("${NONE:-{}}", "{}"),
            ("${A?}${A:?why}$NONE", "aa"),
            ("${NONE:-a:b?c-d}", "a:b?c-d"),
            ("ä$A€", "äa€"),
            ("awk '{print $2}' $(date) ^/x$", "awk '{print $2}' $(date) ^/x$"),
            ("$$2a$14$1l.Ioz $} 5$ ${NONE:-a$}", "$2a$14$1l.Ioz $} 5$ a$"),
        ] {
            assert_eq!(expand(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn malformed_and_unset_required_variables_are_rejected() {
        for (text, cause) in [
            ("${A", "missing"),
            ("${}", "invalid variable reference"),
            ("${A.b}", "invalid variable reference"),
            ("${A:}", "invalid variable reference"),
            ("${NONE?needed}", "NONE is not set: needed"),
            ("${EMPTY:?}", "EMPTY is not set"),
        ] {
            assert!(expand(text).unwrap_err().to_string().contains(cause), "{text}: {:?}", expand(text));
        }
        assert!(expand(&"${X:-".repeat(99)).is_err());
        assert!(expand(&("${X:-".repeat(99) + &"}".repeat(99))).unwrap_err().to_string().contains("nesting exceeds"));
    }

    #[test]
    fn unset_variables_are_reported_at_first_use() {
        let mut root =
            crate::yaml::parse("f", "a:\n  - $X\n  - ${Y:-1}\nb: $X$Z\n", &Budget::default()).unwrap().remove(0);
        let mut unset = BTreeMap::new();
        interpolate_tree(&mut root, &Variables::new(), &mut unset, &Budget::default()).unwrap();
        let reported: Vec<String> = unset.iter().map(|(name, location)| format!("{name} {location}")).collect();
        assert_eq!(reported, ["X f:2:5", "Z f:4:1"]);
        assert_eq!((root.items("a")[1].text(), root.text_of("b")), (Some("1"), Some("")));
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in "[$A{}:?+ä-]{0,20}") {
            let _ = expand(&text);
        }
    }
}
