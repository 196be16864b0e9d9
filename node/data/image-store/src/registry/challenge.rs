//! Parses the `WWW-Authenticate` header of a registry response.

use reqwest::Url;

use super::policy::RegistryPolicy;

/// The authentication that a registry requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Challenge {
    /// User and password with each request.
    Basic,
    /// A token from another service.
    Bearer {
        /// URL of the token service.
        realm: String,
        /// The registry's name at the token service.
        service: Option<String>,
        /// The access that the token must grant.
        scope: Option<String>,
    },
}

/// Reads `key=value` pairs, separated by commas; a quoted value may contain anything.
fn parse_parameters(mut text: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    while let Some((key, rest)) = text.split_once('=') {
        let (value, rest) = match rest.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"').unwrap_or((quoted, "")),
            None => rest.split_once(',').unwrap_or((rest, "")),
        };
        found.push((key.trim_matches([' ', ',']).to_lowercase(), value.trim().to_owned()));
        text = rest;
    }
    found
}

impl Challenge {
    /// Parses one header value. Returns `None` for an unsupported scheme.
    pub(crate) fn parse(header: &str) -> Option<Self> {
        let (scheme, rest) = header.trim().split_once(' ').unwrap_or((header.trim(), ""));
        if scheme.eq_ignore_ascii_case("basic") {
            return Some(Challenge::Basic);
        }
        let parameters = parse_parameters(rest);
        let get = |key: &str| parameters.iter().find(|(name, _)| name == key).map(|(_, value)| value.clone());
        let realm = get("realm").filter(|_| scheme.eq_ignore_ascii_case("bearer"))?;
        Some(Challenge::Bearer { realm, service: get("service"), scope: get("scope") })
    }
}

/// Whether a registry may redirect from `from` to `to`. `policy` must allow the new host, so that a registry cannot use
/// the node to reach internal servers. To protect credentials, `to` must use HTTPS, unless both URLs are plain HTTP on
/// the same host.
pub(crate) fn may_redirect(policy: &RegistryPolicy, from: &Url, to: &Url) -> bool {
    let is_same_http_host = from.scheme() == "http" && to.scheme() == "http" && from.host_str() == to.host_str();
    (to.scheme() == "https" || is_same_http_host) && to.host_str().is_some_and(|host| policy.allows(host))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn parses_basic_and_bearer_challenges() {
        let realm = r#"realm="https://auth.docker.io/token""#;
        let hub = format!(r#"Bearer {realm},service="registry.docker.io",scope="repository:a/b:pull,push""#);
        let Some(Challenge::Bearer { realm, service, scope }) = Challenge::parse(&hub) else { panic!("{hub}") };
        assert_eq!(realm, "https://auth.docker.io/token");
        assert_eq!(service.as_deref(), Some("registry.docker.io"));
        assert_eq!(scope.as_deref(), Some("repository:a/b:pull,push"));
        assert_eq!(Challenge::parse(r#"basic realm="x""#), Some(Challenge::Basic));
        assert_eq!(Challenge::parse("Negotiate"), None);
        assert_eq!(Challenge::parse("Bearer service=x"), None);
    }

    #[test]
    fn unsafe_redirects_are_rejected() {
        let allowed =
            |from: &str, to: &str| may_redirect(&RegistryPolicy::Any, &from.parse().unwrap(), &to.parse().unwrap());
        assert!(allowed("https://a.example/v2/", "https://b.example/token"));
        assert!(allowed("http://a.example:5000/v2/", "http://a.example:5001/token"));
        assert!(allowed("http://a.example/v2/", "https://b.example/blob"));
        assert!(!allowed("http://a.example/v2/", "http://b.example/secret"));
        assert!(!allowed("https://a.example/v2/", "http://a.example/token"));
        assert!(!allowed("http://a.example/v2/", "ftp://a.example/"));
        let (from, to) = ("https://a.example/v2/".parse().unwrap(), "https://127.0.0.1/token".parse().unwrap());
        assert!(
            may_redirect(&RegistryPolicy::Any, &from, &to)
                && !may_redirect(&RegistryPolicy::Restricted(Default::default()), &from, &to)
        );
    }

    proptest! {
        #[test]
        fn arbitrary_headers_never_panic(text in "[Bb]?[a-z =\",]{0,40}") {
            let _ = Challenge::parse(&text);
        }
    }
}
