//! Finds bucket credentials in the standard locations: the environment, or `~/.aws/credentials`.
//!
//! The client reads the credentials and sends them with its request. Nodes store them, encrypted, only for scheduled
//! backups.
#![expect(clippy::disallowed_methods, reason = "reads the user's AWS credentials file")]

use std::env;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use smartnode_http_client::s3::S3Credentials;

use super::store::StoreError;

/// Returns the current user's credentials, if any.
pub fn find() -> Result<Option<S3Credentials>, StoreError> {
    let variable = |name: &str| env::var(name).ok().filter(|value| !value.is_empty());
    if let (Some(access_key), Some(secret_key)) = (variable("AWS_ACCESS_KEY_ID"), variable("AWS_SECRET_ACCESS_KEY")) {
        return Ok(Some(S3Credentials { access_key, secret_key, session_token: variable("AWS_SESSION_TOKEN") }));
    }
    let default_path = || Some(Path::new(&variable("HOME")?).join(".aws/credentials"));
    let Some(path) = variable("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from).or_else(default_path) else {
        return Ok(None);
    };
    match fs::read_to_string(&path) {
        Ok(text) => Ok(parse_profile(&text, &variable("AWS_PROFILE").unwrap_or_else(|| "default".into()))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(StoreError::Io { what: format!("read {}", path.display()), source }),
    }
}

fn parse_profile(text: &str, profile: &str) -> Option<S3Credentials> {
    let mut lines = text.lines().map(str::trim);
    lines
        .find(|line| line.strip_prefix('[').and_then(|line| line.strip_suffix(']')).map(str::trim) == Some(profile))?;
    let section: Vec<(&str, &str)> = lines
        .take_while(|line| !line.starts_with('['))
        .filter_map(|line| line.split_once('='))
        .map(|(key, value)| (key.trim(), value.trim()))
        .collect();
    let value = |name: &str| section.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned());
    Some(S3Credentials {
        access_key: value("aws_access_key_id")?,
        secret_key: value("aws_secret_access_key")?,
        session_token: value("aws_session_token"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_is_found_in_the_file() {
        let text = "[default]\naws_access_key_id = A\n# no secret\n\n[ work ]\naws_access_key_id=B\naws_secret_access_key = s=1\n";
        assert_eq!(parse_profile(text, "default"), None);
        let login = S3Credentials { access_key: "B".into(), secret_key: "s=1".into(), session_token: None };
        assert_eq!(parse_profile(text, "work"), Some(login));
        assert_eq!(parse_profile(text, "home"), None);
    }
}
