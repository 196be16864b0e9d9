//! Parses the pages of a bucket listing.
//!
//! A short or empty page is not necessarily the last, because a server scans a fixed number of names per page,
//! including deleted objects. A truncated page without a continuation is rejected: the listing would be incomplete, and
//! the omitted objects could be mistaken for deleted ones.

use std::collections::BTreeSet;

use percent_encoding::percent_decode_str;
use smartnode_http_client::s3::{ListObjectsV2Response, element_text, parse_listing};

use super::store::{ListError, Object};

/// The position at which the next page of a listing starts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Continuation {
    /// A `ListObjectsV2` continuation token.
    Token(String),
    /// The last listed key, for servers that support only version 1 of `ListObjects`.
    Marker(String),
}

/// One page of the objects and folders directly below a folder.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Page {
    /// Names are relative to the target's prefix.
    pub objects: Vec<Object>,
    /// The names of the folders, without a slash.
    pub folders: BTreeSet<String>,
    /// `None` on the last page.
    pub next: Option<Continuation>,
}

/// The query for a page of the objects and folders directly below a prefix.
pub(crate) fn page_query<'a>(prefix: &'a str, next: Option<&'a Continuation>) -> Vec<(&'a str, &'a str)> {
    let mut query = vec![("delimiter", "/"), ("prefix", prefix)];
    match next {
        None => query.push(("list-type", "2")),
        Some(Continuation::Token(token)) => query.extend([("list-type", "2"), ("continuation-token", token)]),
        Some(Continuation::Marker(name)) => query.push(("marker", name)),
    }
    query
}

/// `rusty-s3` accepts only version 2 listings in Amazon's namespace, so other servers' pages are converted first.
fn parse_response(xml: &str) -> Result<(ListObjectsV2Response, Option<Continuation>), ListError> {
    let root = xml.split_once("<ListBucketResult").and_then(|(_, rest)| rest.split_once('>'));
    let content = root.and_then(|(_, rest)| rest.trim_end().strip_suffix("</ListBucketResult>"));
    let content = content.ok_or(ListError::Malformed)?;
    let has = |name| element_text(content, name).is_some_and(|text| !text.is_empty());
    let is_truncated = element_text(content, "IsTruncated").is_some_and(|text| text.trim() == "true");
    let is_v1 = is_truncated && !has("NextContinuationToken");
    if is_v1 && !has("NextMarker") {
        return Err(ListError::NoContinuation);
    }
    let mut xml = format!("<ListBucketResult>{content}</ListBucketResult>");
    if is_v1 {
        xml = xml
            .replace("<NextContinuationToken", "<Empty")
            .replace("</NextContinuationToken", "</Empty")
            .replace("NextMarker>", "NextContinuationToken>");
    }
    let mut response = parse_listing(&xml).ok_or(ListError::Malformed)?;
    let next = response.next_continuation_token.take().map(|next| match (is_v1, response.encoding_type.as_deref()) {
        (false, _) => Continuation::Token(next),
        (true, Some("url")) => Continuation::Marker(percent_decode_str(&next).decode_utf8_lossy().into_owned()),
        (true, _) => Continuation::Marker(next),
    });
    Ok((response, next))
}

/// Parses a page of the listing below `prefix`, and strips the target's prefix, the first `base_len` bytes, from each
/// name.
pub(crate) fn parse_page(xml: &str, prefix: &str, base_len: usize) -> Result<Page, ListError> {
    let (response, next) = parse_response(xml)?;
    let mut page = Page { next, ..Page::default() };
    let mut add_folder = |name: &str| -> Result<bool, ListError> {
        let outside = || ListError::OutsidePrefix { name: name.to_owned(), prefix: prefix.to_owned() };
        let folder = name.strip_prefix(prefix).ok_or_else(outside)?.split_once('/').map(|(folder, _)| folder);
        page.folders.extend(folder.filter(|folder| !folder.is_empty()).map(str::to_owned));
        Ok(folder.is_some())
    };
    for folder in &response.common_prefixes {
        add_folder(&folder.prefix)?;
    }
    for object in response.contents {
        // Some tools also create an object for each folder.
        if add_folder(&object.key)? || object.key == prefix {
            continue;
        }
        let (Some(bytes), Some(modified)) = (object.size, object.last_modified) else {
            return Err(ListError::NoMetadata { name: object.key });
        };
        let name = object.key.get(base_len..).unwrap_or_default().to_owned();
        page.objects.push(Object { name, bytes, modified_ms: modified.as_millisecond().unsigned_abs() });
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
        let page = parse_page(&page, "of/v/", 3).unwrap();
        assert_eq!(page, Page { next: Some(Continuation::Token("a+b/=&c".into())), ..Page::default() });
        let next_query = page_query("of/v/", page.next.as_ref());
        assert_eq!(next_query[2..], [("list-type", "2"), ("continuation-token", "a+b/=&c")]);
    }

    #[test]
    fn v1_server_is_paged_with_markers() {
        let page = list("<IsTruncated>true</IsTruncated><NextMarker>of/v/b</NextMarker>");
        let next = parse_page(&page, "of/v/", 3).unwrap().next;
        assert_eq!(next, Some(Continuation::Marker("of/v/b".into())));
        assert_eq!(page_query("of/v/", next.as_ref()), [("delimiter", "/"), ("prefix", "of/v/"), ("marker", "of/v/b")]);
    }

    #[test]
    fn escaped_and_encoded_names_are_decoded() {
        let plain = [object("of/v/a&amp;b"), object("of/v/"), object("of/v/deep/x")].concat();
        let plain = parse_page(&list(&plain), "of/v/", 3).unwrap();
        assert_eq!((names(&plain), plain.folders.len()), (vec!["v/a&b"], 1));
        assert_eq!((plain.objects[0].bytes, plain.objects[0].modified_ms), (7, 5_000));
        let encoded = format!(
            "<EncodingType>url</EncodingType>{}<CommonPrefixes><Prefix>of%2Fv%2Fw%2F</Prefix></CommonPrefixes>",
            object("of%2Fv%2F100%25")
        );
        let encoded = parse_page(&list(&encoded), "of/v/", 3).unwrap();
        assert_eq!((names(&encoded), &encoded.folders), (vec!["v/100%"], &["w".to_owned()].into()));
    }

    #[test]
    fn indentation_and_empty_or_unknown_elements_are_accepted() {
        let object = object("of/v/a").replace("<Size>", "<Owner><ID></ID></Owner><ETag/><Type>Normal</Type>\n <Size>");
        let paging = "<IsTruncated>true</IsTruncated><NextContinuationToken/><NextMarker>of/v/a</NextMarker>";
        let page = parse_page(&list(&format!("\n <Marker/>\n {paging}\n {object}\n")), "of/v/", 3).unwrap();
        assert_eq!((names(&page), &page.next), (vec!["v/a"], &Some(Continuation::Marker("of/v/a".into()))));
    }

    #[test]
    fn unreliable_listings_are_rejected() {
        let truncated = "<IsTruncated>true</IsTruncated>";
        for (page, expected) in [
            (list(truncated), "no continuation token"),
            (list(&format!("{truncated}<NextContinuationToken></NextContinuationToken>")), "no continuation token"),
            (list(&object("elsewhere/x")), "outside the requested prefix"),
            (list("<Contents><Key>of/v/a</Key></Contents>"), "no size or modification time"),
            (list("").replace("</ListBucketResult>", ""), "not an object listing"),
            ("<html>Please log in</html>".to_owned(), "not an object listing"),
            (String::new(), "not an object listing"),
        ] {
            let error = parse_page(&page, "of/v/", 3).unwrap_err();
            assert!(error.to_string().contains(expected), "{page}: {error}");
        }
    }
}
