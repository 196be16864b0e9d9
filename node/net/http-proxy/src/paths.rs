//! Compares request paths with the path prefixes of routes. Pure.
//!
//! Paths are forwarded as the client wrote them, and servers read them differently. Routing accepts the spellings that
//! [`strip_prefix`] lists. Access rules cover every spelling that some server accepts: see [`LoosePath`].

use percent_encoding::{percent_decode, percent_decode_str};

/// A path is decoded this often, for servers behind further proxies that each decode it.
const DECODINGS_MAX: usize = 3;

/// The rest of `path` after the whole segments of `prefix`, ignoring percent-encoding and `;parameters`. Unless the
/// prefix is empty, the rest is empty or starts with `/` or `;`.
pub(crate) fn strip_prefix<'a>(path: &'a str, prefix: &str) -> Option<&'a str> {
    let (mut next, mut rest) = (path, path);
    for expected in prefix.split('/').skip(1) {
        let tail = next.strip_prefix('/')?;
        let segment = tail.split('/').next()?;
        let is_expected = |name: &&str| percent_decode_str(name).eq(percent_decode_str(expected));
        let name = [segment, segment.split(';').next()?].into_iter().find(is_expected)?;
        (next, rest) = (&tail[segment.len()..], &tail[name.len()..]);
    }
    Some(rest)
}

/// A path as the most lenient server reads it.
#[derive(Debug, Clone)]
pub(crate) enum LoosePath {
    /// The possible readings: decoded, in lower case, and without parameters, padding and empty segments. Each segment
    /// ends with `/`.
    Normalized(Vec<String>),
    /// Servers may resolve the path to anything, as with `..` segments.
    Ambiguous,
}

impl LoosePath {
    pub(crate) fn new(path: &str) -> Self {
        Self::readings(path).map_or(Self::Ambiguous, Self::Normalized)
    }

    fn readings(path: &str) -> Option<Vec<String>> {
        let mut readings = Vec::new();
        for text in to_texts(&decode(path)?)? {
            let decoded = text.to_lowercase().replace('\\', "/");
            let normalized = Self::normalize(path, &decoded)?;
            // URL parsers read `//a/b` as the path `/b` on the host `a`.
            if decoded.starts_with("//") {
                readings.extend(normalized.split_once('/').map(|(_, rest)| rest.to_owned()));
            }
            readings.push(normalized);
        }
        Some(readings)
    }

    fn normalize(path: &str, decoded: &str) -> Option<String> {
        // The end of a parameter or host depends on whether the server decodes the path first.
        let hides_separator = (decoded.contains(';') || decoded.starts_with("//"))
            && decoded.matches('/').count() != path.matches('/').count();
        if hides_separator || decoded.contains(char::is_control) {
            return None;
        }
        let mut normalized = String::with_capacity(decoded.len() + 1);
        for segment in decoded.split('/') {
            let name = segment.split([';', '?', '#']).next()?.trim();
            match name.trim_end_matches(['.', ' ']) {
                "" if name.starts_with("..") => return None,
                "" => {}
                name => normalized.extend([name, "/"]),
            }
        }
        Some(normalized)
    }

    pub(crate) fn may_be_below(&self, prefix: &LoosePath) -> bool {
        match (self, prefix) {
            (Self::Normalized(paths), Self::Normalized(prefixes)) => {
                paths.iter().any(|path| prefixes.iter().any(|prefix| path.starts_with(prefix)))
            }
            _ => true,
        }
    }
}

/// Servers read invalid UTF-8 as Latin-1, or skip it. `None` if the bytes may be an overlong encoding of `.` or `/`.
fn to_texts(bytes: &[u8]) -> Option<Vec<String>> {
    let valid: String = bytes.utf8_chunks().map(|chunk| chunk.valid()).collect();
    if valid.len() == bytes.len() {
        return Some(vec![valid]);
    }
    let may_be_overlong = bytes.iter().any(|byte| matches!(byte, 0x80 | 0xc0 | 0xc1));
    (!may_be_overlong).then(|| vec![valid, bytes.iter().copied().map(char::from).collect()])
}

fn decode(path: &str) -> Option<Vec<u8>> {
    let mut bytes = path.as_bytes().to_vec();
    for _ in 0..=DECODINGS_MAX {
        let decoded: Vec<u8> = percent_decode(&bytes).collect();
        if decoded == bytes {
            return Some(decoded);
        }
        bytes = decoded;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusual_paths_match_only_their_possible_readings() {
        let is_below = |path, prefix| LoosePath::new(path).may_be_below(&LoosePath::new(prefix));
        for path in ["//admin", "//a/admin", "//a%2Fb/admin", "/ad%FFmin", "/a/%C0%AE%C0%AE/admin"] {
            assert!(is_below(path, "/admin"), "{path}");
        }
        for path in ["//img.png", "//a/b/admin", "/caf%E9"] {
            assert!(!is_below(path, "/admin") && is_below(path, ""), "{path}");
        }
        assert!(is_below("/caf%E9", "/caf%C3%A9"));
    }

    #[test]
    fn routing_ignores_encoding_and_parameters() {
        for (path, prefix, rest) in [
            ("/app;jsessionid=1", "/app", Some(";jsessionid=1")),
            ("/%61pp/a%2Fb", "/app", Some("/a%2Fb")),
            ("/a;v=1/b/c", "/a/b", Some("/c")),
            ("/a;b/c", "/a;b", Some("/c")),
            ("/caf%c3%a9", "/caf%C3%A9", Some("")),
            ("/café/", "/caf%C3%A9", Some("/")),
            ("*", "", Some("*")),
            ("/apps", "/app", None),
            ("/App", "/app", None),
            ("/a%2Fb", "/a/b", None),
            ("/a", "/a/b", None),
        ] {
            assert_eq!(strip_prefix(path, prefix), rest, "{path}");
        }
    }
}
