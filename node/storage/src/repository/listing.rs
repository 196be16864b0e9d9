//! Parses the pages of a bucket listing. Pure.
//!
//! A short or empty page is not necessarily the last: a server examines a fixed number of names per page, which may
//! include deleted objects. Only the server can say where the listing continues, so a truncated page without a
//! continuation is rejected: an object missing from a listing could be treated as deleted.

use std::collections::BTreeSet;

use jiff::Timestamp;

use super::sign;
use super::store::Object;

/// Where a list continues.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Continuation {
    /// At a token from the server.
    Token(String),
    /// After a name. This is for servers that only support the first version of the request.
    Marker(String),
}

/// The objects and folders directly below a folder, or some of them.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// Names are relative to the target's prefix.
    pub objects: Vec<Object>,
    /// The names of the folders, without a slash.
    pub folders: BTreeSet<String>,
    /// The next page; none at the end.
    pub next: Option<Continuation>,
}

/// The texts of all elements with this name. This simple search is sufficient for the XML of these servers.
fn elements<'a>(xml: &'a str, name: &str) -> Vec<&'a str> {
    let (open, close) = (format!("<{name}>"), format!("</{name}>"));
    xml.split(open.as_str()).skip(1).filter_map(|rest| rest.split(close.as_str()).next()).collect()
}

/// The text of the first element with this name, with its escapes.
pub fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    elements(xml, name).into_iter().next()
}

/// Replaces the escapes of XML.
fn xml_unescape(text: &str) -> String {
    let mut parts = text.split('&');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, rest) = part.split_once(';').unwrap_or(("", part));
        let number = name.strip_prefix("#x").map(|digits| u32::from_str_radix(digits, 16));
        let number = number.or_else(|| name.strip_prefix('#').map(str::parse)).and_then(Result::ok);
        match name {
            "amp" => plain.push('&'),
            "lt" => plain.push('<'),
            "gt" => plain.push('>'),
            "quot" => plain.push('"'),
            "apos" => plain.push('\''),
            _ => plain.push(number.and_then(char::from_u32).unwrap_or(char::REPLACEMENT_CHARACTER)),
        }
        plain.push_str(rest);
    }
    plain
}

/// Decodes `%2F` and the like.
fn percent_decode(text: &str) -> String {
    let (mut bytes, mut rest) = (Vec::with_capacity(text.len()), text.as_bytes());
    while let Some((first, tail)) = rest.split_first() {
        let digits = tail.get(..2).and_then(|digits| std::str::from_utf8(digits).ok());
        let byte = digits.filter(|_| *first == b'%').and_then(|digits| u8::from_str_radix(digits, 16).ok());
        rest = if byte.is_some() { &tail[2..] } else { tail };
        bytes.push(byte.unwrap_or(*first));
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// The query for a page of the objects and folders directly below a prefix.
pub fn query(prefix: &str, next: Option<&Continuation>) -> String {
    let (key, value) = match next {
        None => return sign::query(&[("delimiter", "/"), ("list-type", "2"), ("prefix", prefix)]),
        Some(Continuation::Marker(name)) => {
            return sign::query(&[("delimiter", "/"), ("marker", name), ("prefix", prefix)]);
        }
        Some(Continuation::Token(token)) => ("continuation-token", token.as_str()),
    };
    sign::query(&[("delimiter", "/"), ("list-type", "2"), ("prefix", prefix), (key, value)])
}

/// Parses a page of the listing below `prefix`, and strips the target's prefix, the first `base_len` bytes, from each
/// name.
///
/// # Errors
/// The reason why the listing is unreliable.
pub fn read(xml: &str, prefix: &str, base_len: usize) -> Result<Page, String> {
    if !xml.contains("<ListBucketResult") || !xml.trim_end().ends_with("</ListBucketResult>") {
        return Err("the answer is no list of objects".to_owned());
    }
    let is_encoded = element(xml, "EncodingType").is_some_and(|kind| kind.trim() == "url");
    let name = |text: &str| if is_encoded { percent_decode(&xml_unescape(text)) } else { xml_unescape(text) };
    let mut page = Page::default();
    let mut folder_of = |name: &str| -> Result<bool, String> {
        let rest = name.strip_prefix(prefix).ok_or_else(|| format!("it has {name}, which is not below {prefix}"))?;
        let folder = rest.split_once('/').map(|(folder, _)| folder);
        page.folders.extend(folder.filter(|folder| !folder.is_empty()).map(str::to_owned));
        Ok(folder.is_some())
    };
    for folder in elements(xml, "CommonPrefixes").into_iter().flat_map(|folders| elements(folders, "Prefix")) {
        folder_of(&name(folder))?;
    }
    let mut objects = Vec::new();
    for object in elements(xml, "Contents") {
        let key = name(element(object, "Key").unwrap_or_default());
        // Some tools also create an object for each folder.
        if folder_of(&key)? || key == prefix {
            continue;
        }
        let bytes = element(object, "Size").and_then(|text| text.trim().parse().ok());
        let changed = element(object, "LastModified").and_then(|text| text.trim().parse::<Timestamp>().ok());
        let (Some(bytes), Some(changed)) = (bytes, changed) else {
            return Err(format!("it does not tell the size and time of {key}"));
        };
        let changed_ms = changed.as_millisecond().unsigned_abs();
        objects.push(Object {
            name: key.get(base_len..).unwrap_or_default().to_owned(),
            bytes,
            modified_ms: changed_ms,
        });
    }
    page.objects = objects;
    if element(xml, "IsTruncated").is_some_and(|text| text.trim() == "true") {
        let non_empty = |name| element(xml, name).map(xml_unescape).filter(|text| !text.is_empty());
        let marker = || Some(Continuation::Marker(name(element(xml, "NextMarker").filter(|text| !text.is_empty())?)));
        let next = non_empty("NextContinuationToken").map(Continuation::Token).or_else(marker);
        page.next = Some(next.ok_or("the server says that the list goes on, and not where")?);
    }
    Ok(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(inner: &str) -> String {
        format!(
            "<?xml version=\"1.0\"?>\n<ListBucketResult xmlns=\"http://s3\"><Name>b</Name>{inner}</ListBucketResult>\n"
        )
    }

    fn object(key: &str) -> String {
        format!(
            "<Contents><Key>{key}</Key><LastModified>1970-01-01T00:00:05.000Z</LastModified><Size>7</Size></Contents>"
        )
    }

    fn names(page: &Page) -> Vec<&str> {
        page.objects.iter().map(|object| object.name.as_str()).collect()
    }

    #[test]
    fn empty_page_continues_with_its_token() {
        let page = list(
            "<Prefix>of/v/</Prefix><KeyCount>0</KeyCount><IsTruncated>true</IsTruncated>\
             <NextContinuationToken>a+b/=&amp;c</NextContinuationToken>",
        );
        let page = read(&page, "of/v/", 3).unwrap();
        assert_eq!(page, Page { next: Some(Continuation::Token("a+b/=&c".into())), ..Page::default() });
        let next_query = query("of/v/", page.next.as_ref());
        assert_eq!(next_query, "continuation-token=a%2Bb%2F%3D%26c&delimiter=%2F&list-type=2&prefix=of%2Fv%2F");
    }

    #[test]
    fn v1_server_is_paged_with_markers() {
        let page = list("<IsTruncated>true</IsTruncated><NextMarker>of/v/b</NextMarker>");
        let next = read(&page, "of/v/", 3).unwrap().next;
        assert_eq!(next, Some(Continuation::Marker("of/v/b".into())));
        assert_eq!(query("of/v/", next.as_ref()), "delimiter=%2F&marker=of%2Fv%2Fb&prefix=of%2Fv%2F");
    }

    #[test]
    fn escaped_and_encoded_names_are_decoded() {
        let plain = [object("of/v/a&amp;b"), object("of/v/"), object("of/v/deep/x")].concat();
        let plain = read(&list(&plain), "of/v/", 3).unwrap();
        assert_eq!((names(&plain), plain.folders.len()), (vec!["v/a&b"], 1));
        assert_eq!((plain.objects[0].bytes, plain.objects[0].modified_ms), (7, 5_000));
        let encoded = format!(
            "<EncodingType>url</EncodingType>{}<CommonPrefixes><Prefix>of%2Fv%2Fw%2F</Prefix></CommonPrefixes>",
            object("of%2Fv%2F100%25")
        );
        let encoded = read(&list(&encoded), "of/v/", 3).unwrap();
        assert_eq!((names(&encoded), &encoded.folders), (vec!["v/100%"], &["w".to_owned()].into()));
    }

    #[test]
    fn unreliable_listings_are_rejected() {
        let truncated = "<IsTruncated>true</IsTruncated>";
        for (page, expected) in [
            (list(truncated), "not where"),
            (list(&format!("{truncated}<NextContinuationToken></NextContinuationToken>")), "not where"),
            (list(&object("elsewhere/x")), "not below"),
            (list("<Contents><Key>of/v/a</Key></Contents>"), "size and time"),
            (list("").replace("</ListBucketResult>", ""), "no list"),
            ("<html>Please log in</html>".to_owned(), "no list"),
            (String::new(), "no list"),
        ] {
            let error = read(&page, "of/v/", 3).unwrap_err();
            assert!(error.contains(expected), "{page}: {error}");
        }
    }
}
