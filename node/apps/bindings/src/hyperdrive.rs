//! Checks the connection string of a Hyperdrive binding. Pure. Errors never quote it, since it has a password.

use std::net::IpAddr;

use percent_encoding::percent_decode_str;
use url::Url;

const URL_BYTES_MAX: usize = 4096;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    #[error("it exceeds the limit of {URL_BYTES_MAX} bytes")]
    TooLong,
    #[error("expected postgres://USER:PASSWORD@HOST:PORT/DATABASE, or the same with mysql://")]
    Malformed,
    #[error("special characters must be percent-encoded, such as % as %25")]
    Encoding,
}

/// Whether JavaScript's `decodeURIComponent` accepts the text.
fn is_decodable(text: &str) -> bool {
    let is_escape = |rest: &str| rest.get(..2).is_some_and(|digits| digits.bytes().all(|it| it.is_ascii_hexdigit()));
    text.split('%').skip(1).all(is_escape) && percent_decode_str(text).decode_utf8().is_ok()
}

pub fn check_url(text: &str) -> Result<(), UrlError> {
    if text.len() > URL_BYTES_MAX {
        return Err(UrlError::TooLong);
    }
    let url = Url::parse(text).map_err(|_| UrlError::Malformed)?;
    let is_complete = url.has_host() && !url.username().is_empty() && url.path().len() > 1;
    if !is_complete || !matches!(url.scheme(), "postgres" | "postgresql" | "mysql") {
        return Err(UrlError::Malformed);
    }
    let parts = [url.username(), url.password().unwrap_or_default(), url.path()];
    if parts.into_iter().all(is_decodable) { Ok(()) } else { Err(UrlError::Encoding) }
}

/// Whether the host is this one, or has a name that the cluster's DNS resolves. An address may be on a LAN, even a
/// private one.
fn is_in_cluster(host: &str) -> bool {
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) => address.is_loopback(),
        Err(_) => !host.contains('.') || host.to_ascii_lowercase().trim_end_matches('.').ends_with(".internal"),
    }
}

/// Whether the binding must enable TLS: the database is outside the cluster, and the URL has no option for TLS.
pub fn needs_tls(text: &str) -> bool {
    let Ok(url) = Url::parse(text) else { return true };
    let is_stated = url.query_pairs().any(|(name, _)| matches!(&*name, "sslmode" | "ssl-mode" | "ssl"));
    !is_stated && !url.host_str().is_some_and(is_in_cluster)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_is_needed_outside_the_cluster_unless_the_url_decides() {
        for rest in ["db.example.org/a", "10.1.2.3/a", "[fd00::1]/a", "db.example.org/a?application_name=shop"] {
            assert!(needs_tls(&format!("postgres://ada@{rest}")), "{rest}");
        }
        for rest in ["db/a", "db.acme.internal/a", "localhost/a", "[::1]:1/a", "db.example.org/a?sslmode=disable"] {
            assert!(!needs_tls(&format!("postgres://ada@{rest}")), "{rest}");
        }
        assert!(!needs_tls("mysql://ada@db.example.org/a?ssl-mode=disabled"));
    }

    #[test]
    fn only_complete_database_urls_are_accepted() {
        for url in
            ["postgres://a:p%40@db/shop", "postgresql://a@[fd00::1]:6432/b?sslmode=require", "mysql://a:b@db/c\r\n"]
        {
            assert_eq!(check_url(url), Ok(()), "{url}");
        }
        for url in ["", "db:5432", "redis://a:b@db/0", "postgres://db/shop", "postgres://a:b@db/", "mysql://a:b#c@db/d"]
        {
            assert_eq!(check_url(url), Err(UrlError::Malformed), "{url}");
        }
        for url in ["postgres://a:100%@db/shop", "postgres://a:%ff@db/shop"] {
            assert_eq!(check_url(url), Err(UrlError::Encoding), "{url}");
        }
        assert_eq!(check_url(&"a".repeat(URL_BYTES_MAX + 1)), Err(UrlError::TooLong));
    }
}
