//! Signatures of requests to S3-compatible servers, version 4. Pure.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest, Md5};
use ring::{digest, hmac};

/// Credentials for a bucket. Their `Debug` output contains no secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct S3Credentials {
    /// Id of the access key.
    pub access_key: String,
    pub secret_key: String,
    /// The session token of a temporary key.
    pub session_token: Option<String>,
}

impl fmt::Debug for S3Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("access_key", &self.access_key).finish_non_exhaustive()
    }
}

/// A request to be signed.
#[derive(Debug, Clone, Copy)]
pub struct UnsignedRequest<'a> {
    /// `GET`, `PUT`, ...
    pub method: &'a str,
    /// The host, with its port unless that is the default one.
    pub host: &'a str,
    /// The path as it is sent.
    pub path: &'a str,
    /// The query as written by [`query`].
    pub query: &'a str,
    pub body: &'a [u8],
    /// The checksum by which the server verifies the body.
    pub sum: BodyChecksum,
}

/// The checksum of a body, sent in a header. Buckets with Object Lock require one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum BodyChecksum {
    /// No checksum, for requests without a body.
    #[default]
    Absent,
    /// `x-amz-checksum-sha256`.
    Sha256,
    /// `Content-MD5`, for servers that do not support the other one.
    Md5,
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn sha256(bytes: &[u8]) -> digest::Digest {
    digest::digest(&digest::SHA256, bytes)
}

fn hmac(key: &[u8], text: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes())
}

/// Sorts and encodes the parameters of a query as the signature requires.
pub fn query(parameters: &[(&str, &str)]) -> String {
    let encoded = |text: &str| -> String {
        let one = |byte: u8| match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => char::from(byte).to_string(),
            _ => format!("%{byte:02X}"),
        };
        text.bytes().map(one).collect()
    };
    let mut pairs: Vec<String> =
        parameters.iter().map(|(key, value)| format!("{}={}", encoded(key), encoded(value))).collect();
    pairs.sort();
    pairs.join("&")
}

/// The headers that authenticate a request. `at` is the current time, as `20130524T000000Z`.
pub fn headers(
    login: &S3Credentials,
    region: &str,
    at: &str,
    unsigned: UnsignedRequest<'_>,
) -> Vec<(&'static str, String)> {
    let UnsignedRequest { method, host, path, query, body, sum } = unsigned;
    let digest = sha256(body);
    let content = hex(digest.as_ref());
    let mut signed =
        vec![("host", host.to_owned()), ("x-amz-content-sha256", content.clone()), ("x-amz-date", at.to_owned())];
    signed.extend(login.session_token.iter().map(|token| ("x-amz-security-token", token.clone())));
    match sum {
        BodyChecksum::Absent => {}
        BodyChecksum::Sha256 => signed.push(("x-amz-checksum-sha256", STANDARD.encode(digest))),
        BodyChecksum::Md5 => signed.push(("content-md5", STANDARD.encode(Md5::digest(body)))),
    }
    signed.sort();
    let names = signed.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
    let lines: String = signed.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
    let request = format!("{method}\n{path}\n{query}\n{lines}\n{names}\n{content}");

    let date = at.get(..8).unwrap_or_default();
    let scope = format!("{date}/{region}/s3/aws4_request");
    let text = format!("AWS4-HMAC-SHA256\n{at}\n{scope}\n{}", hex(sha256(request.as_bytes()).as_ref()));
    let date_key = hmac(format!("AWS4{}", login.secret_key).as_bytes(), date);
    let key = [region, "s3", "aws4_request"].iter().fold(date_key, |key, part| hmac(key.as_ref(), part));
    let signature = hex(hmac(key.as_ref(), &text).as_ref());

    let credential = format!("{}/{scope}", login.access_key);
    let authorization =
        format!("AWS4-HMAC-SHA256 Credential={credential}, SignedHeaders={names}, Signature={signature}");
    // The HTTP client adds this header itself.
    signed.into_iter().filter(|(name, _)| *name != "host").chain([("authorization", authorization)]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The examples in Amazon's documentation of signatures.
    #[test]
    fn signatures_match_the_aws_examples() {
        let login = S3Credentials {
            access_key: "AKIAIOSFODNN7EXAMPLE".into(),
            secret_key: "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY".into(),
            session_token: None,
        };
        for (parameters, signature) in [
            (&[("lifecycle", "")][..], "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543"),
            (
                &[("prefix", "J"), ("max-keys", "2")][..],
                "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7",
            ),
        ] {
            let query = query(parameters);
            let host = "examplebucket.s3.amazonaws.com";
            let unsigned =
                UnsignedRequest { method: "GET", host, path: "/", query: &query, body: b"", sum: BodyChecksum::Absent };
            let headers = headers(&login, "us-east-1", "20130524T000000Z", unsigned);
            let (_, authorization) = headers.last().unwrap();
            assert!(authorization.ends_with(&format!("Signature={signature}")), "{query}: {authorization}");
        }
        assert!(!format!("{login:?}").contains("EXAMPLEKEY"));
    }

    #[test]
    fn body_checksum_is_signed() {
        let login = S3Credentials { access_key: "me".into(), secret_key: "hidden".into(), session_token: None };
        for (sum, name, value) in [
            (BodyChecksum::Sha256, "x-amz-checksum-sha256", "ungWv48Bz+pBQUDeXa4iI7ADYaOWF3qctBD/YfIAFa0="),
            (BodyChecksum::Md5, "content-md5", "kAFQmDzST7DWlj99KOF/cg=="),
        ] {
            let unsigned = UnsignedRequest { method: "PUT", host: "h", path: "/b/x", query: "", body: b"abc", sum };
            let headers = headers(&login, "us-east-1", "20130524T000000Z", unsigned);
            assert!(headers.contains(&(name, value.to_owned())), "{headers:?}");
            let (_, authorization) = headers.last().unwrap();
            let signed = authorization.split_once("SignedHeaders=").unwrap().1;
            assert!(signed.split(',').next().unwrap().split(';').any(|one| one == name), "{authorization}");
        }
    }

    #[test]
    fn a_query_is_sorted_and_encoded() {
        assert_eq!(query(&[("prefix", "a b/ü"), ("list-type", "2")]), "list-type=2&prefix=a%20b%2F%C3%BC");
    }
}
