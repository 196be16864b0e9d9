//! Names of images in registries, as Docker interprets them: `nginx`, `user/x:tag`, `ghcr.io/o/x@sha256:...`.

use std::fmt;
use std::str::FromStr;

use fabric::Digest;
use fabric::limits::NAME_BYTES_MAX;
use fabric::model::Name;
use reqwest::Url;
use thiserror::Error;

use super::syntax::{DOCKER_HUB, ReferenceParts};

/// The host of Docker Hub's API.
const HUB_HOST: &str = "registry-1.docker.io";

/// The name of an image in a registry.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Reference {
    parsed: ReferenceParts,
    plain_http: bool,
}

/// An invalid image reference.
#[derive(Debug, Error, PartialEq, Eq)]
#[error("invalid image reference {input:?}: {reason}")]
pub struct ReferenceError {
    pub input: String,
    /// The mistake, and what is expected.
    pub reason: String,
}

impl FromStr for Reference {
    type Err = ReferenceError;

    fn from_str(text: &str) -> Result<Self, ReferenceError> {
        let (plain_http, name) = match text.strip_prefix("http://") {
            Some(name) => (true, name),
            None => (false, text.strip_prefix("https://").or(text.strip_prefix("docker://")).unwrap_or(text)),
        };
        match name.parse() {
            Ok(parsed) => Ok(Reference { parsed, plain_http }),
            Err(error) => {
                let lower = name.to_lowercase();
                let reason = match lower != name && lower.parse::<ReferenceParts>().is_ok() {
                    true => format!("must be lowercase ({lower})"),
                    false => format!("{error}; expected [REGISTRY/]NAME[:TAG][@sha256:DIGEST], for example nginx:1.27"),
                };
                Err(ReferenceError { input: text.chars().take(200).collect(), reason })
            }
        }
    }
}

/// The full name, with a scheme only for plain HTTP. Parsing it yields the same reference.
impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", if self.plain_http { "http://" } else { "" }, self.parsed)
    }
}

impl Reference {
    /// Validates and normalizes a registry address by parsing it as part of a dummy image reference.
    pub fn for_registry(address: &str) -> Option<Self> {
        let address = address.trim_end_matches('/').trim_end_matches("/v1").trim_end_matches("/v2");
        let reference = format!("{address}/any").parse::<Reference>().ok();
        reference.filter(|reference| reference.repository().trim_start_matches("library/") == "any")
    }

    /// The registry, as users and credentials name it: `docker.io`, `localhost:5000`.
    pub fn registry(&self) -> &str {
        &self.parsed.registry
    }

    /// Path of the image in its registry: `library/nginx`.
    pub fn repository(&self) -> &str {
        &self.parsed.repository
    }

    /// The digest that the image must have, if the reference has one.
    pub fn digest(&self) -> Option<&str> {
        self.parsed.digest.as_deref()
    }

    /// The image with this digest in the same repository.
    pub fn with_digest(&self, digest: &str) -> Result<Self, ReferenceError> {
        let pinned: Reference = format!("{}/{}@{digest}", self.registry(), self.repository()).parse()?;
        Ok(Reference { plain_http: self.plain_http, ..pinned })
    }

    /// The version to request from the registry: the digest, or else the tag.
    pub fn version(&self) -> &str {
        self.digest().or(self.parsed.tag.as_deref()).unwrap_or("latest")
    }

    /// Whether the image is pulled without TLS, which requires an explicit `http://` prefix.
    pub fn is_plain_http(&self) -> bool {
        self.plain_http
    }

    /// The address of the registry's API.
    pub fn api_url(&self) -> String {
        let scheme = if self.plain_http { "http" } else { "https" };
        let host = if self.registry() == DOCKER_HUB { HUB_HOST } else { self.registry() };
        format!("{scheme}://{host}/v2/")
    }

    /// The registry's host in normalised form: `127.1` becomes `127.0.0.1`.
    pub fn host(&self) -> String {
        let address = Url::parse(&self.api_url()).ok();
        address.as_ref().and_then(|address| address.host_str()).unwrap_or(self.registry()).to_owned()
    }

    /// The short form that users write: `nginx:1.27`.
    pub fn short_name(&self) -> String {
        let full = self.to_string();
        let short = full.strip_prefix("docker.io/").unwrap_or(&full);
        short.strip_prefix("library/").unwrap_or(short).to_owned()
    }

    /// The image's name in the ledger, which must be a DNS label. It is derived from the reference, so no lookup table
    /// is needed. A hash suffix keeps similar references distinct.
    pub fn ledger_name(&self) -> Name {
        let suffix = Digest::of(self.to_string().as_bytes()).short();
        let last = self.repository().rsplit('/').next().unwrap_or_default();
        let version: String = self.version().trim_start_matches("sha256:").chars().take(12).collect();
        let base = format!("{last}-{version}").to_lowercase();
        let label: String = base.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect();
        let max_len = NAME_BYTES_MAX - suffix.len() - 1;
        let label = label[..label.len().min(max_len)].trim_matches('-');
        let name = format!("{label}-{suffix}");
        name.trim_start_matches('-').parse().expect("the sanitized label is a valid name")
    }

    /// The name and the reference of an image that the cluster builds with this tag, such as `web` or `acme/web:1`. The
    /// reference is at `localhost`, so that no pull replaces the image. `None` with a registry or a digest.
    pub fn as_build_tag(&self) -> Option<(Name, String)> {
        let short = self.to_string().starts_with("docker.io/").then(|| self.short_name())?;
        let plain = short.strip_suffix(":latest").and_then(|name| name.parse().ok());
        self.digest().is_none().then(|| (plain.unwrap_or_else(|| self.ledger_name()), format!("localhost/{short}")))
    }

    /// Whether a build has given this reference to the image `name`.
    pub fn is_of_build(reference: &str, name: &str) -> bool {
        let tag = reference.strip_prefix("localhost/").and_then(|tag| tag.parse::<Reference>().ok()?.as_build_tag());
        tag.is_some_and(|(built, _)| built.as_str() == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Reference {
        text.parse().unwrap()
    }

    #[test]
    fn build_tags_are_local() {
        let built = |tag: &str| parsed(tag).as_build_tag().map(|(name, reference)| (name.to_string(), reference));
        assert_eq!(built("web"), Some(("web".to_owned(), "localhost/web:latest".to_owned())));
        assert_eq!(built("web:latest"), built("web"));
        for tag in ["web:1", "acme/web:latest", "my_app:latest"] {
            let (name, reference) = built(tag).unwrap();
            assert_eq!(reference, format!("localhost/{tag}"));
            assert!(Reference::is_of_build(&reference, &name), "{tag}");
            assert!(!Reference::is_of_build(&reference, parsed(&reference).ledger_name().as_str()), "it was pulled");
        }
        assert_eq!((built("ghcr.io/acme/web"), built(&format!("web@sha256:{}", "a".repeat(64)))), (None, None));
    }

    #[test]
    fn references_parse_as_in_docker() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        let pinned = format!("ghcr.io/o/x@{digest}");
        for (text, full) in [
            ("nginx", "docker.io/library/nginx:latest"),
            ("nginx:1.27", "docker.io/library/nginx:1.27"),
            ("user/x", "docker.io/user/x:latest"),
            ("docker://index.docker.io/user/x", "docker.io/user/x:latest"),
            ("localhost:5000/x", "localhost:5000/x:latest"),
            ("http://localhost/a/b:c", "http://localhost/a/b:c"),
            (pinned.as_str(), pinned.as_str()),
        ] {
            assert_eq!(parsed(text).to_string(), full);
            assert_eq!(parsed(full), parsed(text), "the full name is a name");
        }
        assert_eq!(parsed("nginx").api_url(), "https://registry-1.docker.io/v2/");
        assert_eq!(parsed("http://localhost:5000/x").api_url(), "http://localhost:5000/v2/");
        assert_eq!(parsed("http://localhost:5000/x").host(), "localhost");
        assert_eq!(parsed("127.1:5000/x").host(), "127.0.0.1");
        assert_eq!(parsed(&format!("x:1@{digest}")).version(), digest);
        assert_eq!(parsed("nginx:1.27").short_name(), "nginx:1.27");
        assert_eq!(parsed("ghcr.io/o/x").short_name(), "ghcr.io/o/x:latest");
    }

    #[test]
    fn parse_error_suggests_the_correct_form() {
        let error = |text: &str| text.parse::<Reference>().unwrap_err().to_string();
        assert!(error("Nginx:1").contains("lowercase (nginx:1)"), "{}", error("Nginx:1"));
        for bad in ["", "a b", "x@sha256:12", "http://", "x:", "../x"] {
            assert!(error(bad).contains("for example nginx:1.27"), "{bad}");
        }
    }

    #[test]
    fn ledger_names_are_unique_per_reference() {
        let name = |text: &str| parsed(text).ledger_name().to_string();
        assert!(name("nginx:1.27").starts_with("nginx-1-27-"), "{}", name("nginx:1.27"));
        assert_eq!(name("nginx"), name("docker.io/library/nginx:latest"));
        assert_ne!(name("ghcr.io/a/x:1"), name("ghcr.io/b/x:1"));
        assert_ne!(name("x:1.2"), name("x:1-2"));
        let long = format!("{}:{}", "a".repeat(200), "b_".repeat(60));
        assert!(name(&long).len() <= NAME_BYTES_MAX);
    }
}
