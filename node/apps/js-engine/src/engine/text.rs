//! URL parsing and text decoding for the library's web APIs. Pure.

use std::borrow::Cow;

use url::{Url, form_urlencoded, quirks};

/// The windows-1252 characters for bytes 0x80 to 0x9f. Every other byte equals its Unicode code point.
const WINDOWS_1252: [char; 32] = [
    '€', '\u{81}', '‚', 'ƒ', '„', '…', '†', '‡', 'ˆ', '‰', 'Š', '‹', 'Œ', '\u{8d}', 'Ž', '\u{8f}', '\u{90}', '‘', '’',
    '“', '”', '•', '–', '—', '˜', '™', 'š', '›', 'œ', '\u{9d}', 'ž', 'Ÿ',
];

/// Decodes bytes as text. With `is_strict`, returns `None` for invalid UTF-8.
pub(crate) fn decode(encoding: &str, bytes: &[u8], is_strict: bool) -> Option<String> {
    match encoding {
        "utf-8" if is_strict => std::str::from_utf8(bytes).ok().map(str::to_owned),
        "utf-8" => Some(String::from_utf8_lossy(bytes).into_owned()),
        _ => Some(bytes.iter().map(|byte| windows_1252_char(*byte)).collect()),
    }
}

fn windows_1252_char(byte: u8) -> char {
    match byte {
        0x80..=0x9f => WINDOWS_1252[usize::from(byte - 0x80)],
        _ => char::from(byte),
    }
}

/// The parts of a URL, in the order of `PARTS` in web/url.js, followed by its origin.
fn url_parts(url: &Url) -> Vec<String> {
    let parts = [
        quirks::href(url),
        quirks::protocol(url),
        quirks::username(url),
        quirks::password(url),
        quirks::host(url),
        quirks::hostname(url),
        quirks::port(url),
        quirks::pathname(url),
        quirks::search(url),
        quirks::hash(url),
    ];
    parts.into_iter().map(str::to_owned).chain([quirks::origin(url)]).collect()
}

/// Parses a URL and returns its parts.
pub(crate) fn parse_url(text: &str, base: Option<&str>) -> Option<Vec<String>> {
    let base = base.map(Url::parse).transpose().ok()?;
    let text = base.as_ref().map_or(Cow::Borrowed(text), |base| with_scheme(text, base));
    Url::options().base_url(base.as_ref()).parse(&text).ok().map(|url| url_parts(&encode_caret(url)))
}

/// Prepends the base's scheme if `text` starts with more than two slashes. Otherwise the parser would not recognize the
/// host.
fn with_scheme<'a>(text: &'a str, base: &Url) -> Cow<'a, str> {
    let is_blank = |c: char| matches!(c, '\t' | '\n' | '\r');
    let trimmed = text.trim_start_matches(|c: char| c <= ' ');
    let rest = trimmed.trim_start_matches(|c: char| matches!(c, '/' | '\\') || is_blank(c));
    let slashes = trimmed[..trimmed.len() - rest.len()].chars().filter(|c| !is_blank(*c)).count();
    match base.scheme() {
        "http" | "https" | "ws" | "wss" | "ftp" if slashes > 2 => Cow::Owned(format!("{}://{rest}", base.scheme())),
        _ => Cow::Borrowed(text),
    }
}

/// Percent-encodes `^` in the path, which the parser leaves unencoded.
fn encode_caret(mut url: Url) -> Url {
    if !url.cannot_be_a_base() && url.path().contains('^') {
        let path = url.path().replace('^', "%5E");
        url.set_path(&path);
    }
    url
}

/// Replaces one part of a URL and returns all parts of the result. `None` if the new value is invalid.
pub(crate) fn set_url_part(address: &str, part: &str, value: &str) -> Option<Vec<String>> {
    let mut url = Url::parse(address).ok()?;
    match part {
        "href" => quirks::set_href(&mut url, value).ok()?,
        "protocol" => quirks::set_protocol(&mut url, value).ok()?,
        "username" => quirks::set_username(&mut url, value).ok()?,
        "password" => quirks::set_password(&mut url, value).ok()?,
        "host" => quirks::set_host(&mut url, value).ok()?,
        "hostname" => quirks::set_hostname(&mut url, value).ok()?,
        "port" => quirks::set_port(&mut url, value).ok()?,
        "pathname" => quirks::set_pathname(&mut url, value),
        "search" => quirks::set_search(&mut url, value),
        "hash" => quirks::set_hash(&mut url, value),
        _ => return None,
    }
    Some(url_parts(&encode_caret(url)))
}

/// Parses a query or a form into names and values, alternating.
pub(crate) fn parse_form(form: &str) -> Vec<String> {
    let pairs = form_urlencoded::parse(form.as_bytes());
    pairs.flat_map(|(name, value)| [name.into_owned(), value.into_owned()]).collect()
}

/// The inverse of [`parse_form`].
pub(crate) fn serialize_form(pairs: &[String]) -> String {
    let mut form = form_urlencoded::Serializer::new(String::new());
    form.extend_pairs(pairs.as_chunks::<2>().0.iter().map(|pair| (&pair[0], &pair[1])));
    form.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_parts_follow_the_standard() {
        let parts = parse_url("../b?x=1#y", Some("https://u:p@example.org:8443/a/")).unwrap();
        assert_eq!(parts[0], "https://u:p@example.org:8443/b?x=1#y");
        assert_eq!(parts[1..5], ["https:", "u", "p", "example.org:8443"]);
        assert_eq!(parts[5..11], ["example.org", "8443", "/b", "?x=1", "#y", "https://example.org:8443"]);
        assert_eq!((parse_url("/b", None), parse_url("x:", Some("no"))), (None, None));
        assert_eq!(set_url_part("http://a/b?c", "search", "").unwrap()[0], "http://a/b");
        for (text, expected) in [
            ("///x/y", "http://x/y"),
            (" \\/\t/x", "http://x/"),
            ("//x", "http://x/"),
            ("/x", "http://a/x"),
            ("b^c?d^", "http://a/b%5Ec?d^"),
        ] {
            assert_eq!(parse_url(text, Some("http://a/")).unwrap()[0], expected, "{text:?}");
        }
        assert_eq!(
            (parse_url("///", Some("http://a/")), parse_url("///x", Some("file:///a")).unwrap()[0].as_str()),
            (None, "file:///x")
        );
        assert_eq!(set_url_part("http://a/", "nothing", "x"), None);
    }

    #[test]
    fn forms_survive_a_round_trip() {
        let flat = ["a b", "1&2", "ü", "="].map(str::to_owned);
        assert_eq!(serialize_form(&flat), "a+b=1%262&%C3%BC=%3D");
        assert_eq!(parse_form(&serialize_form(&flat)), flat);
    }

    #[test]
    fn decodes_utf8_and_windows_1252() {
        assert_eq!(decode("windows-1252", b"\x80 \xe4", false).as_deref(), Some("€ ä"));
        assert_eq!(decode("utf-8", b"a\xff", false).as_deref(), Some("a\u{fffd}"));
        assert_eq!(decode("utf-8", b"a\xff", true), None);
    }
}
