//! Reads text that users save in files or paste into a terminal. Harmless artifacts are removed; other
//! problems are reported with their cause.
#![expect(clippy::disallowed_methods, reason = "user files are not simulated")]

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use clap::builder::{MapValueParser, PathBufValueParser, TypedValueParser};
use fabric::human;
use serde::de::DeserializeOwned;
use smartnode_api_types::json::SerdeMessage;

/// Maximum edit distance at which an unknown key counts as a typo of a known one.
const TYPO_DISTANCE_MAX: usize = 2;
/// Keys that are still accepted, but never suggested.
const FORMER_KEYS: [&str; 2] = ["front_door", "keep_memory"];

/// Reads a text file.
///
/// # Errors
/// Fails on I/O errors, or if the file exceeds `bytes_max` or is not text.
pub fn read(path: &Path, bytes_max: u64) -> io::Result<String> {
    read_from(File::open(path)?, bytes_max)
}

/// Like [`read`], for an open file or a pipe.
pub fn read_from(source: impl Read, bytes_max: u64) -> io::Result<String> {
    Ok(smartnode_text::decode(&read_bytes(source, bytes_max)?)?)
}

/// Like [`read_from`], without decoding.
pub fn read_bytes(source: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(bytes_max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        let message = format!("file exceeds the limit of {}", human::bytes(bytes_max));
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

/// Invalid TOML, shown with its line, column and cause.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", explain(.0.message(), .0.to_string().trim_end()))]
pub struct TomlError(Box<toml::de::Error>);

/// Parses TOML.
///
/// # Errors
/// The error has the line, column and cause. For an unknown key, it suggests a similar known key.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, TomlError> {
    toml::from_str(text).map_err(|error| TomlError(Box::new(error)))
}

/// Adds a typo suggestion or a note about special characters to a TOML error. `rendered` is the parser's full output,
/// including the offending line. `message` is only its final message, from which an unknown key is extracted.
fn explain(message: &str, rendered: &str) -> String {
    let mut quoted = SerdeMessage(message).quoted_names();
    if let (true, Some(unknown)) = (SerdeMessage(message).is_unknown_field(), quoted.next()) {
        // Skip keys with a dash, which are only aliases.
        let keys: Vec<&str> = quoted.filter(|key| !key.contains('-') && !FORMER_KEYS.contains(key)).collect();
        let found = SerdeMessage(rendered).without_expectation();
        return match closest_key(unknown, &keys) {
            Some(key) => format!("{found}: did you mean `{key}`?"),
            None => format!("{found}, expected one of `{}`", keys.join("`, `")),
        };
    }
    let special = |c: &char| matches!(c, '\u{a0}' | '\u{200b}'..='\u{200d}' | '\u{2018}'..='\u{201f}' | '\u{2060}');
    match rendered.chars().find(special) {
        Some(special) => {
            let code = u32::from(special);
            format!(
                "{rendered}\nthis line contains the character U+{code:04X}, probably pasted from a word processor or \
                 web page; retype the line"
            )
        }
        None => rendered.to_owned(),
    }
}

fn closest_key<'a>(typed: &str, keys: &[&'a str]) -> Option<&'a str> {
    let (distance, key) = keys.iter().map(|key| (edit_distance(typed, key), *key)).min()?;
    (distance <= TYPO_DISTANCE_MAX && distance < typed.len()).then_some(key)
}

/// Levenshtein distance.
fn edit_distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (index, letter) in a.chars().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], index + 1);
        for (column, candidate) in b.iter().enumerate() {
            let changed = diagonal + usize::from(letter != *candidate);
            diagonal = row[column + 1];
            row[column + 1] = changed.min(diagonal + 1).min(row[column] + 1);
        }
    }
    row[b.len()]
}

/// The current user's home directory. Falls back to the user database, since system services have no `HOME`.
pub fn home_dir() -> Option<PathBuf> {
    let named = std::env::var_os("HOME").filter(|home| !home.is_empty()).map(PathBuf::from);
    named.or_else(|| Some(nix::unistd::User::from_uid(nix::unistd::geteuid()).ok()??.dir))
}

/// Replaces a leading `~` with the user's home directory.
fn expand_tilde(path: PathBuf) -> PathBuf {
    let expanded = path.strip_prefix("~").ok().and_then(|rest| Some(home_dir()?.join(rest)));
    expanded.unwrap_or(path)
}

/// Resolves a path found in `file`: expands `~`, and makes a relative path start at the file's directory.
pub fn resolve_path(file: &Path, path: PathBuf) -> PathBuf {
    match file.parent() {
        Some(directory) if !path.as_os_str().is_empty() => directory.join(expand_tilde(path)),
        _ => path,
    }
}

/// Parses a command-line path and expands `~`, which shells do not do in `--ca=~/ca.pem`.
pub fn path_parser() -> MapValueParser<PathBufValueParser, fn(PathBuf) -> PathBuf> {
    PathBufValueParser::new().map(expand_tilde)
}

/// Strips the quotes, line breaks and invisible characters that a token picks up in mail, chats or scripts.
pub fn clean_pasted(text: &str) -> String {
    let is_plain = |c: &char| !c.is_whitespace() && !c.is_control() && !matches!(c, '"' | '\'' | '`');
    let is_special = |c: &char| smartnode_text::is_invisible(*c) || matches!(c, '\u{2018}'..='\u{201f}');
    let dash = |c: char| if matches!(c, '\u{2010}'..='\u{2015}') { '-' } else { c };
    text.chars().filter(|c| is_plain(c) && !is_special(c)).map(dash).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marked_text_is_decoded_and_other_encodings_are_rejected() {
        for saved in [&b"a\tb\r\n"[..], b"\xef\xbb\xbfa\tb\r\n", b"\xff\xfea\0\t\0b\0\r\0\n\0"] {
            assert_eq!(read_from(saved, 100).unwrap(), "a\tb\r\n");
        }
        for (saved, cause) in
            [(&b"\xff\xfea"[..], "UTF-16"), (&b"a\0b\0"[..], "UTF-16"), (&b"a = 1\nb = \"caf\xe9\"\n"[..], "line 2")]
        {
            let error = read_from(saved, 100).unwrap_err().to_string();
            assert!(error.contains(cause) && error.contains("save the file as UTF-8"), "{error}");
        }
    }

    #[test]
    fn oversized_file_is_rejected() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "12345").unwrap();
        assert_eq!(read(file.path(), 5).unwrap(), "12345");
        assert!(read(file.path(), 4).unwrap_err().to_string().contains("exceeds the limit of 4 B"));
    }

    #[test]
    fn only_close_typos_get_a_suggestion() {
        let keys = ["name", "listen", "admin_listen", "ca"];
        for (typed, key) in [("lissten", Some("listen")), ("Name", Some("name")), ("colour", None), ("x", None)] {
            assert_eq!(closest_key(typed, &keys), key, "{typed}");
        }
        assert_eq!(
            (edit_distance("", "abc"), edit_distance("abc", "abc"), edit_distance("kitten", "sitting")),
            (3, 0, 3)
        );
    }

    #[test]
    fn typographic_quotes_are_reported() {
        let error = parse::<toml::Table>("name = \u{201c}n1\u{201d}").unwrap_err().to_string();
        assert!(error.contains("line 1") && error.contains("U+201C"), "{error}");
    }

    #[test]
    fn paths_resolve_against_file_or_home() {
        let resolve = |path: &str| resolve_path(Path::new("/etc/lab/contexts.toml"), path.into());
        assert_eq!((resolve("ca.pem"), resolve("/ca.pem")), ("/etc/lab/ca.pem".into(), "/ca.pem".into()));
        assert_eq!(resolve("~/ca.pem"), home_dir().unwrap().join("ca.pem"));
        assert_eq!((resolve("~n1/ca.pem"), resolve("")), ("/etc/lab/~n1/ca.pem".into(), "".into()));
    }

    #[test]
    fn pasted_tokens_are_cleaned() {
        for pasted_text in ["sn1-abcd", " \"sn1-ab\ncd\"\r\n", "\u{feff}'sn1-abcd'", "sn1\u{2013}ab\u{200b}cd\u{a0}"] {
            assert_eq!(clean_pasted(pasted_text), "sn1-abcd", "{pasted_text:?}");
        }
    }
}
