//! Host names as the ledger stores them: lower-case ASCII, with an optional leading `*.` that matches one label.

use std::borrow::Cow;

/// Maximum hostname length without the trailing dot (RFC 1035).
const HOST_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;
/// Bounds the work of IDNA processing. A character takes up to four bytes in UTF-8 and at least one in Punycode.
const INPUT_BYTES_MAX: usize = 4 * HOST_BYTES_MAX;
const PUNYCODE_PREFIX: &str = "xn--";

/// Normalizes a host name or wildcard. International names become Punycode, as in browsers (UTS 46).
pub fn parse_host(text: &str) -> Option<String> {
    if text.len() > INPUT_BYTES_MAX {
        return None;
    }
    // `*` is not a valid label beside right-to-left ones, so it must not pass through IDNA.
    let (prefix, name) = text.split_at(if is_wildcard(text) { 2 } else { 0 });
    // ASCII bypasses IDNA, so that the ledger's validation does not depend on a node's Unicode tables.
    let name = match name.is_ascii() {
        true => Cow::Owned(name.to_ascii_lowercase()),
        false => idna::domain_to_ascii_cow(name.as_bytes(), idna::AsciiDenyList::URL).ok()?,
    };
    let name = name.strip_suffix('.').unwrap_or(&name);
    let covers_top_level_domain = !prefix.is_empty() && !name.contains('.') && name != "localhost";
    let fits = prefix.len() + name.len() <= HOST_BYTES_MAX;
    (fits && is_host(name) && !covers_top_level_domain).then(|| [prefix, name].concat())
}

/// Checks for a lower-case RFC 1123 hostname. An all-digit last label is rejected because it looks like an IP address.
fn is_host(host: &str) -> bool {
    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let last = host.rsplit('.').next().unwrap_or_default();
    host.split('.').all(is_label) && !last.bytes().all(|byte| byte.is_ascii_digit())
}

/// Whether `host` is normalized and not a wildcard.
pub fn is_exact_host(host: &str) -> bool {
    host.len() <= HOST_BYTES_MAX && is_host(host)
}

pub fn is_wildcard(host: &str) -> bool {
    host.starts_with("*.")
}

/// The wildcard that matches `host`. `None` for a wildcard or a single label.
pub fn wildcard_of(host: &str) -> Option<String> {
    host.split_once('.').filter(|(label, _)| *label != "*").map(|(_, parent)| ["*.", parent].concat())
}

/// Whether `pattern` equals `host`, or is a wildcard that matches it.
pub fn host_matches(pattern: &str, host: &str) -> bool {
    match pattern.strip_prefix("*.") {
        Some(parent) => host.split_once('.').is_some_and(|(_, rest)| rest == parent),
        None => pattern == host,
    }
}

/// The display form of an international host name. `None` for other names.
pub fn unicode_host(host: &str) -> Option<String> {
    let mut labels = Vec::new();
    for label in host.split('.') {
        labels.push(match label.strip_prefix(PUNYCODE_PREFIX) {
            Some(encoded) => idna::punycode::decode_to_string(encoded)?,
            None => label.to_owned(),
        });
    }
    let unicode = labels.join(".");
    // Punycode can encode any character. The round trip excludes control characters and invisible ones.
    (!unicode.is_ascii() && parse_host(&unicode)? == host).then_some(unicode)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn international_names_and_wildcards_are_normalized() {
        for (typed, stored) in [
            ("BÜCHER.example.", "xn--bcher-kva.example"),
            ("bu\u{308}cher.example", "xn--bcher-kva.example"),
            ("*.bücher.example", "*.xn--bcher-kva.example"),
            ("faß.de", "xn--fa-hia.de"),
            ("例え。テスト", "xn--r8jz45g.xn--zckzah"),
            ("*.مثال.إختبار", "*.xn--mgbh0fb.xn--kgbechtv"),
            ("*.Example.org", "*.example.org"),
            ("*.localhost", "*.localhost"),
        ] {
            assert_eq!(parse_host(typed).as_deref(), Some(stored), "{typed}");
            assert_eq!(parse_host(stored).as_deref(), Some(stored));
        }
    }

    #[test]
    fn malformed_names_are_rejected() {
        let (long_label, long_wildcard) = ("ü".repeat(60) + ".org", format!("*.{}bc", "a.".repeat(125)));
        let wildcards = ["*", "*.", "*.org", "*.*.a.org", "a.*.org", "a*.b.org", "＊.a.org", &long_wildcard];
        for bad in wildcards.into_iter().chain(["ü／a.org", "ü .org", "a\u{202e}b.org", "１.２.３.４", &long_label])
        {
            assert_eq!(parse_host(bad), None, "{bad}");
        }
    }

    #[test]
    fn wildcard_matches_exactly_one_label() {
        let matches = ["a.b.org", "*.b.org", "b.org", "x.a.b.org", "a.bb.org"].map(|it| host_matches("*.b.org", it));
        assert_eq!(matches, [true, true, false, false, false]);
        assert_eq!(["a.b.org", "*.b.org", "org"].map(wildcard_of), [Some("*.b.org".to_owned()), None, None]);
    }

    #[test]
    fn only_valid_punycode_is_displayed() {
        assert_eq!(unicode_host("*.xn--bcher-kva.example").as_deref(), Some("*.bücher.example"));
        let reversed = format!("xn--{}.org", idna::punycode::encode_str("a\u{202e}b").unwrap());
        for host in ["example.org", "xn--a.org", "xn--99999999999.org", &reversed] {
            assert_eq!(unicode_host(host), None, "{host}");
        }
    }
}
