//! The syntax of image references: `[REGISTRY/]REPOSITORY[:TAG][@DIGEST]`, with Docker's defaults.

use std::fmt;
use std::str::FromStr;

use thiserror::Error;

use crate::oci::manifest::hash_digits;

/// The default registry.
pub(crate) const DOCKER_HUB: &str = "docker.io";
const REPOSITORY_BYTES_MAX: usize = 255;
const TAG_CHARS_MAX: usize = 128;

/// A normalized reference. Image names in the ledger are derived from its text, so that text must never change.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ReferenceParts {
    pub registry: String,
    pub repository: String,
    pub tag: Option<String>,
    pub digest: Option<String>,
}

#[derive(Debug, Error, PartialEq, Eq)]
pub(crate) enum SyntaxError {
    #[error("invalid registry or repository")]
    Name,
    #[error("the repository name is longer than {REPOSITORY_BYTES_MAX} characters")]
    TooLong,
    #[error("invalid tag")]
    Tag,
    #[error("invalid digest")]
    Digest,
}

impl FromStr for ReferenceParts {
    type Err = SyntaxError;

    fn from_str(text: &str) -> Result<Self, SyntaxError> {
        let (tagged, digest) = text.split_once('@').map_or((text, None), |(tagged, digest)| (tagged, Some(digest)));
        let (name, tag) = match tagged.rsplit_once(':') {
            // A colon before a slash starts the registry's port.
            Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
            _ => (tagged, digest.is_none().then_some("latest")),
        };
        let path = name.split_once('/').filter(|(first, _)| is_host(first)).map_or(name, |(_, path)| path);
        if !path.split('/').all(is_component) {
            return Err(SyntaxError::Name);
        }
        if !tag.is_none_or(is_tag) {
            return Err(SyntaxError::Tag);
        }
        if !digest.is_none_or(is_digest) {
            return Err(SyntaxError::Digest);
        }
        let (registry, path) = match name.split_once('/') {
            Some(("index.docker.io", path)) => (DOCKER_HUB, path),
            Some((first, path)) if first == "localhost" || first.contains(['.', ':']) => (first, path),
            _ => (DOCKER_HUB, name),
        };
        let repository =
            if registry == DOCKER_HUB && !path.contains('/') { format!("library/{path}") } else { path.into() };
        if repository.len() > REPOSITORY_BYTES_MAX {
            return Err(SyntaxError::TooLong);
        }
        Ok(ReferenceParts {
            registry: registry.into(),
            repository,
            tag: tag.map(Into::into),
            digest: digest.map(Into::into),
        })
    }
}

impl fmt::Display for ReferenceParts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.registry, self.repository)?;
        self.tag.iter().try_for_each(|tag| write!(f, ":{tag}"))?;
        self.digest.iter().try_for_each(|digest| write!(f, "@{digest}"))
    }
}

/// Whether `text` starts and ends with a letter, and has only separators between its letters.
fn is_separated_words(text: &str, is_letter: fn(char) -> bool, separators: &[&str]) -> bool {
    let is_separator = |gap: &str| gap.bytes().all(|byte| byte == b'-') || separators.contains(&gap);
    text.starts_with(is_letter) && text.ends_with(is_letter) && text.split(is_letter).all(is_separator)
}

fn is_host(text: &str) -> bool {
    let (host, port) = text.split_once(':').unwrap_or((text, "443"));
    let is_port = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
    is_port && is_separated_words(host, |c| c.is_ascii_alphanumeric(), &["."])
}

fn is_component(text: &str) -> bool {
    is_separated_words(text, |c| c.is_ascii_lowercase() || c.is_ascii_digit(), &[".", "_", "__"])
}

fn is_tag(text: &str) -> bool {
    (1..=TAG_CHARS_MAX).contains(&text.chars().count())
        && !text.starts_with(['.', '-'])
        && text.chars().all(|c| c.is_alphanumeric() || "_.-".contains(c))
}

fn is_digest(text: &str) -> bool {
    text.split_once(':').is_some_and(|(algorithm, hash)| {
        hash_digits(algorithm) == Some(hash.len()) && hash.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_distinguished_from_tags() {
        for (text, full) in [
            ("shop.example:5000", "docker.io/library/shop.example:5000"),
            ("Mirror:5000/a__b/c--d.e", "Mirror:5000/a__b/c--d.e:latest"),
            ("mirror:5000/web:_V1.2-rc", "mirror:5000/web:_V1.2-rc"),
            ("docker.io/web", "docker.io/library/web:latest"),
        ] {
            assert_eq!(text.parse::<ReferenceParts>().unwrap().to_string(), full);
        }
    }

    #[test]
    fn the_error_names_the_invalid_part() {
        let error = |text: &str| text.parse::<ReferenceParts>().unwrap_err();
        for text in ["", "a//b", "a/", "/a", "a..b", "a___b", "-a", "a/../b", "host:/a", "host:x/a", "a/B", "a?b"] {
            assert_eq!(error(text), SyntaxError::Name, "{text}");
        }
        for text in ["a:", "a:-b", "a:b c", &format!("a:{}", "b".repeat(129))] {
            assert_eq!(error(text), SyntaxError::Tag, "{text}");
        }
        assert_eq!(error(&format!("a@md5:{}", "0".repeat(32))), SyntaxError::Digest);
        assert_eq!(error(&format!("a/{}", "b".repeat(254))), SyntaxError::TooLong);
    }
}
