//! Environment variables of machines, in the syntax of `docker run`: from the command line, or from files.

use std::collections::BTreeMap;
use std::path::PathBuf;

use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_settings::units::{self, ParseValueError};

const FILE_BYTES_MAX: u64 = 1 << 20;

/// Parses `KEY=VALUE`. A bare `KEY` takes its value from this process's environment.
pub(crate) fn parse_variable(text: &str) -> Result<(String, String), ParseValueError> {
    match std::env::var(text) {
        Ok(value) if !text.contains('=') => Ok((text.to_owned(), value)),
        _ => units::parse_key_value(text),
    }
}

/// Parses a file with one variable per line. Quotes are part of the value. A bare `KEY` is skipped if it is not set in
/// this process's environment.
fn parse_file(text: &str) -> Result<Vec<(String, String)>, ParseValueError> {
    let line_end = if text.contains('\n') { '\n' } else { '\r' };
    let lines = text
        .split(line_end)
        .map(|line| line.trim_end_matches('\r'))
        .map(str::trim_start)
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.filter(|line| line.contains('=') || std::env::var(line).is_ok()).map(parse_variable).collect()
}

/// Collects the variables of a machine. The command line overrides files, and later files override earlier ones.
pub(crate) fn collect_variables(files: &[PathBuf], flags: Vec<(String, String)>) -> Result<BTreeMap<String, String>> {
    let mut all = BTreeMap::new();
    for path in files {
        let read_error = |why: &dyn std::error::Error| {
            CliError::new(Exit::Usage, format!("failed to read environment file {}: {why}", path.display()))
        };
        let text = text::read(path, FILE_BYTES_MAX).map_err(|error| read_error(&error))?;
        all.extend(parse_file(&text).map_err(|error| read_error(&error))?);
    }
    all.extend(flags);
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(key: &str, value: &str) -> (String, String) {
        (key.to_owned(), value.to_owned())
    }

    #[test]
    fn variable_without_value_is_inherited() {
        assert_eq!(parse_variable("A=b=c").unwrap(), pair("A", "b=c"));
        assert_eq!(parse_variable("PATH").unwrap(), pair("PATH", &std::env::var("PATH").unwrap()));
        assert!(parse_variable("NOT_SET_ANYWHERE").is_err());
    }

    #[test]
    fn env_file_is_parsed_like_docker() {
        let text = "# of the shop\nA=1\r\n\n  B=\"two words\" # three\nC=\nPATH\nNOT_SET_ANYWHERE\n";
        let path = std::env::var("PATH").unwrap();
        let read = [pair("A", "1"), pair("B", "\"two words\" # three"), pair("C", ""), pair("PATH", &path)];
        assert_eq!(parse_file(text).unwrap(), read);
        assert!(parse_file("=x").is_err());
    }

    #[test]
    fn flags_override_env_files() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("shop.env");
        #[expect(clippy::disallowed_methods, reason = "a file of the test")]
        let written = std::fs::write(&file, "A=1\nB=2\n");
        written.unwrap();
        let all = collect_variables(std::slice::from_ref(&file), vec![pair("B", "3")]).unwrap();
        assert_eq!(all, [pair("A", "1"), pair("B", "3")].into());
        let missing = collect_variables(&[directory.path().join("none")], vec![]).unwrap_err();
        assert!(missing.exit == Exit::Usage && missing.cause.contains("none"), "{missing}");
    }
}
