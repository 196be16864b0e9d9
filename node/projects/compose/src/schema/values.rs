//! Scalars: sizes, durations and booleans, as Docker Compose parses and prints them.

use std::time::Duration;

use super::{ParseContext, Shape};
use crate::error::{ComposeError, Location, Result};
use crate::yaml::{Node, Value};

/// Maximum duration: 100 years.
const SECONDS_MAX: f64 = 3_155_760_000.0;

/// Reads a scalar of the given shape.
///
/// # Errors
/// When the value does not have this shape. The hint has a valid example.
pub(crate) fn parse_scalar(
    shape: &Shape,
    location: &Location,
    value: Value,
    context: &ParseContext<'_>,
) -> Result<Value> {
    let text = match value {
        Value::Plain(text) | Value::Text(text) => text,
        Value::Flag(_) | Value::Count(_) | Value::Number(_) => return Ok(value),
        other => return Err(ComposeError::at(location, format!("expected a single value, found {}", other.kind()))),
    };
    let trimmed = text.trim();
    let (parsed, expected) = match shape {
        Shape::Path => (Some(Value::Text(context.resolve_path(&text)?)), ""),
        Shape::OneOf(words) => {
            let found = words.iter().find(|word| **word == trimmed);
            let expected =
                || ComposeError::at(location, format!("invalid value {text:?}: expected one of {}", words.join(", ")));
            return found.map(|word| Value::Text((*word).to_owned())).ok_or_else(expected);
        }
        Shape::Flag => (parse_bool(trimmed).map(Value::Flag), "true or false"),
        Shape::Count => (trimmed.parse().ok().map(Value::Count), "an integer"),
        Shape::Number => (parse_number(trimmed).map(Value::Number), "a number"),
        Shape::Size => (parse_size(trimmed).map(|bytes| Value::Text(bytes.to_string())), "a size such as 512m or 1.5g"),
        Shape::Duration => {
            (parse_duration(trimmed).map(|span| Value::Text(format_duration(span))), "a duration such as 30s or 1m30s")
        }
        Shape::Mode => (parse_mode(trimmed).map(|mode| Value::Text(format!("{mode:04o}"))), "a file mode such as 0440"),
        _ => return Ok(Value::Text(text)),
    };
    parsed.ok_or_else(|| ComposeError::at(location, format!("expected {expected}, found {text:?}")))
}

fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" | "1" => Some(true),
        "false" | "no" | "n" | "off" | "0" => Some(false),
        _ => None,
    }
}

fn parse_number(text: &str) -> Option<f64> {
    text.parse().ok().filter(|number: &f64| number.is_finite())
}

/// Parses a size into bytes. As in Docker, all units are powers of 1024, including `kb` and `mb`. -1 means unlimited.
pub(crate) fn parse_size(text: &str) -> Option<i64> {
    if text == "-1" {
        return Some(-1);
    }
    let end = text.find(|letter: char| !letter.is_ascii_digit() && letter != '.').unwrap_or(text.len());
    let unit = text[end..].trim_start().to_ascii_lowercase();
    let unit = unit.strip_suffix('b').unwrap_or(&unit);
    let shift = match unit.strip_suffix('i').unwrap_or(unit) {
        "" => 0,
        "k" => 10,
        "m" => 20,
        "g" => 30,
        "t" => 40,
        "p" => 50,
        _ => return None,
    };
    let bytes = parse_number(&text[..end])? * (1_i64 << shift) as f64;
    (bytes < i64::MAX as f64).then_some(bytes as i64)
}

/// Parses a duration such as `1h5m30s20ms`. A bare number is in seconds.
pub(crate) fn parse_duration(text: &str) -> Option<Duration> {
    if let Ok(seconds) = text.parse::<u32>() {
        return Some(Duration::from_secs(seconds.into()));
    }
    let (mut rest, mut seconds) = (text, 0.0);
    while !rest.is_empty() {
        let end = rest.find(|letter: char| !letter.is_ascii_digit() && letter != '.')?;
        let (amount, tail) = rest.split_at(end);
        let end = tail.find(|letter: char| letter.is_ascii_digit()).unwrap_or(tail.len());
        let unit = match &tail[..end] {
            "ns" => 1e-9,
            "us" | "µs" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3_600.0,
            _ => return None,
        };
        seconds += parse_number(amount)? * unit;
        rest = &tail[end..];
    }
    (!text.is_empty() && seconds < SECONDS_MAX).then(|| Duration::from_secs_f64(seconds))
}

/// Formats a duration as Docker Compose does: `1h0m30s`, `1.5s`, `20ms`.
fn format_duration(duration: Duration) -> String {
    let (seconds, nanos) = (duration.as_secs(), duration.subsec_nanos());
    let with_unit = |number: f64, unit: &str| format!("{number}{unit}");
    match seconds {
        0 if nanos == 0 => "0s".to_owned(),
        0 if nanos < 1_000 => format!("{nanos}ns"),
        0 if nanos < 1_000_000 => with_unit(f64::from(nanos) / 1e3, "µs"),
        0 => with_unit(f64::from(nanos) / 1e6, "ms"),
        _ => {
            let rest = with_unit((seconds % 60) as f64 + f64::from(nanos) / 1e9, "s");
            match (seconds / 3600, seconds / 60 % 60) {
                (0, 0) => rest,
                (0, minutes) => format!("{minutes}m{rest}"),
                (hours, minutes) => format!("{hours}h{minutes}m{rest}"),
            }
        }
    }
}

/// Parses an octal file mode, with or without a leading zero.
fn parse_mode(text: &str) -> Option<u32> {
    u32::from_str_radix(text.trim_start_matches("0o"), 8).ok().filter(|mode| *mode <= 0o7777)
}

/// Parses a command: a list, or a string that is split with shell quoting rules but without any expansion.
///
/// # Errors
/// For other values, and for an unclosed quote.
pub(crate) fn parse_command(location: &Location, value: Value) -> Result<Vec<Node>> {
    match value {
        Value::List(list) => {
            let each = |(at, node): (usize, Node)| match node.value {
                Value::Plain(text) | Value::Text(text) => Ok(Node::from_text(&node.location, text)),
                Value::Null => Ok(Node::from_text(&node.location, "")),
                other => Err(ComposeError::at(&node.location, format!("expected a string, found {}", other.kind()))
                    .within(&format!("[{at}]"))),
            };
            list.into_iter().enumerate().map(each).collect()
        }
        Value::Plain(text) | Value::Text(text) => {
            let words = split_words(&text).ok_or_else(|| ComposeError::at(location, "unterminated quote"))?;
            Ok(words.into_iter().map(|word| Node::from_text(location, word)).collect())
        }
        other => {
            Err(ComposeError::at(location, format!("expected a string or a list of strings, found {}", other.kind())))
        }
    }
}

/// Splits a command line into words. `None` means that a quote is not closed.
pub(crate) fn split_words(text: &str) -> Option<Vec<String>> {
    let (mut words, mut word, mut quote) = (vec![], None::<String>, None);
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        match (quote, letter) {
            (None, letter) if letter.is_whitespace() => words.extend(word.take()),
            (None, '\'' | '"') => {
                quote = Some(letter);
                word.get_or_insert_default();
            }
            (Some(open), letter) if open == letter => quote = None,
            (None | Some('"'), '\\') => {
                let next = letters.next().unwrap_or('\\');
                let word = word.get_or_insert_default();
                if quote.is_some() && !matches!(next, '"' | '\\' | '$' | '`') {
                    word.push('\\');
                }
                word.push(next);
            }
            (_, letter) => word.get_or_insert_default().push(letter),
        }
    }
    words.extend(word);
    quote.is_none().then_some(words)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn sizes_and_durations_parse_as_in_docker() {
        for (text, bytes) in
            [("512m", 512 << 20), ("1.5G", 3 << 29), ("64 MB", 64 << 20), ("2KiB", 2048), ("10", 10), ("-1", -1)]
        {
            assert_eq!(parse_size(text), Some(bytes), "{text}");
        }
        for bad in ["", "m", "1x", "1.2.3", "99999999999p"] {
            assert_eq!(parse_size(bad), None, "{bad}");
        }
        for (text, expected) in
            [("90s", "1m30s"), ("1h", "1h0m0s"), ("1.5s", "1.5s"), ("20ms", "20ms"), ("10", "10s"), ("0s", "0s")]
        {
            assert_eq!(parse_duration(text).map(format_duration).as_deref(), Some(expected), "{text}");
        }
        for bad in ["", "s", "5 s", "1y", "1e99h", "1m5"] {
            assert_eq!(parse_duration(bad), None, "{bad}");
        }
        assert_eq!(["0440", "440", "0o600", "8"].map(parse_mode), [Some(0o440), Some(0o440), Some(0o600), None]);
    }

    #[test]
    fn commands_are_split_as_by_a_shell() {
        let words = |text: &str| split_words(text).map(|words| words.join("|"));
        let line = r#"/bin/bash -c "envsubst < /a > /b && nginx -g 'daemon off;'" "#;
        assert_eq!(words(line).as_deref(), Some("/bin/bash|-c|envsubst < /a > /b && nginx -g 'daemon off;'"));
        assert_eq!(words(r#"a\ b '' "c\"d\e" e'f'g"#).as_deref(), Some(r#"a b||c"d\e|efg"#));
        assert_eq!((words("").as_deref(), words("a 'b")), (Some(""), None));
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in "[0-9a-z.'\"\\\\ µ-]{0,20}") {
            let _ = (parse_size(&text), parse_duration(&text), parse_mode(&text), split_words(&text));
        }
    }
}
