//! A small S3-compatible server with one versioned bucket. Each list page covers a fixed number of names, including
//! deleted ones, so pages may be short or empty, as the specification allows. It checks signatures, and can imitate
//! strict, outdated or faulty servers.
//!
//! The tests of `node/protection/repository` also include this file.
#![expect(clippy::disallowed_methods, reason = "serves from its own threads, with or without a runtime")]

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use data_encoding::HEXLOWER;
use parking_lot::{Mutex, MutexGuard};
use ring::{digest, hmac};

pub const BUCKET: &str = "bucket";
pub const REGION: &str = "eu-1";
/// Id and secret of the only access key.
pub const ACCESS: (&str, &str) = ("me", "hidden");

/// Selects which S3 server quirks and faults to imitate.
#[derive(Debug, Clone, Copy)]
pub struct ServerOptions {
    /// Number of names scanned for each page of a listing, including deleted ones.
    pub page_size: usize,
    /// Every nth request fails with `SlowDown`; 0 disables this.
    pub fails_every: usize,
    /// The server supports only ListObjects v1, which paginates by marker.
    pub list_v1_only: bool,
    /// The bucket has Object Lock and a default retention: every new object needs a checksum.
    pub is_locked: bool,
    /// The server only accepts MD5 checksums.
    pub md5_only: bool,
    /// Whether the access key may delete objects.
    pub may_delete: bool,
    /// Imitates a faulty server that ends a listing at the first page with deleted objects.
    pub stops_early: bool,
    /// The status of a response with a range. Some servers send 200.
    pub range_status: u16,
    /// Whether such a response has a `Content-Range` header.
    pub has_content_range: bool,
}

impl ServerOptions {
    /// A server without quirks.
    pub const STANDARD: Self = ServerOptions {
        page_size: 1000,
        fails_every: 0,
        list_v1_only: false,
        is_locked: false,
        md5_only: false,
        may_delete: true,
        stops_early: false,
        range_status: 206,
        has_content_range: true,
    };
}

/// The content of the bucket, and the server's behaviour.
#[derive(Debug)]
pub struct Bucket {
    /// May be changed while the server runs.
    pub options: ServerOptions,
    /// Objects by name; `None` if deleted.
    pub objects: BTreeMap<String, Option<Vec<u8>>>,
    /// All writes and deletions, in order.
    pub versions: Vec<(String, Option<Vec<u8>>)>,
    requests: usize,
}

/// A running S3 server. It is never stopped before the process exits.
#[derive(Debug)]
pub struct Server {
    /// `http://HOST:PORT`.
    pub endpoint: String,
    bucket: Arc<Mutex<Bucket>>,
}

/// A request with its headers, whose names are in lower case.
struct Request {
    method: String,
    path: String,
    query: String,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

type Response = (u16, Vec<u8>);

fn error_response(status: u16, code: &str, message: &str) -> Response {
    (status, format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>").into_bytes())
}

/// Decodes `%2F` and the like.
fn percent_decode(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8().expect("a text").into_owned()
}

impl Request {
    fn read(stream: &TcpStream) -> io::Result<Self> {
        let (mut reader, mut lines) = (BufReader::new(stream), Vec::new());
        loop {
            let mut line = String::new();
            if reader.read_line(&mut line)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            match line.trim_end() {
                "" => break,
                line => lines.push(line.to_owned()),
            }
        }
        let mut parts = lines[0].split(' ').map(str::to_owned);
        let (method, target) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
        let (path, query) = target.split_once('?').unwrap_or((&target, ""));
        let header = |line: &String| line.split_once(": ").map(|(name, value)| (name.to_lowercase(), value.to_owned()));
        let headers: BTreeMap<String, String> = lines[1..].iter().filter_map(header).collect();
        let length = headers.get("content-length").and_then(|length| length.parse().ok()).unwrap_or(0);
        let mut body = vec![0; length];
        reader.read_exact(&mut body)?;
        Ok(Request { method, path: path.to_owned(), query: query.to_owned(), headers, body })
    }

    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    /// Verifies the AWS Signature Version 4. Current clients put it in the query string. smartnode 0.4 and earlier use
    /// the `Authorization` header.
    fn is_signed(&self) -> bool {
        let is_presigned = !self.headers.contains_key("authorization");
        let part = |name: &str| {
            if is_presigned {
                let key = format!("X-Amz-{name}=");
                return self.query.split('&').find_map(|pair| pair.strip_prefix(&key)).map(percent_decode);
            }
            let (_, rest) = self.header("authorization").split_once(&format!("{name}="))?;
            rest.split(',').next().map(str::to_owned)
        };
        let signed = (part("Credential"), part("SignedHeaders"), part("Signature"));
        let (Some(credential), Some(names), Some(signature)) = signed else { return false };
        let Some(scope) = credential.strip_prefix(&format!("{}/", ACCESS.0)) else { return false };
        let sha256 = |bytes: &[u8]| HEXLOWER.encode(digest::digest(&digest::SHA256, bytes).as_ref());
        let lines: String = names.split(';').map(|name| format!("{name}:{}\n", self.header(name))).collect();
        let Request { method, path, query, body, .. } = self;
        let mut pairs: Vec<&str> = query.split('&').filter(|pair| !pair.starts_with("X-Amz-Signature=")).collect();
        pairs.sort_unstable();
        let payload = if is_presigned { "UNSIGNED-PAYLOAD".to_owned() } else { sha256(body) };
        let date = part("Date").unwrap_or_else(|| self.header("x-amz-date").to_owned());
        let request = format!("{method}\n{path}\n{}\n{lines}\n{names}\n{payload}", pairs.join("&"));
        let text = format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{}", sha256(request.as_bytes()));
        let sign = |key: &[u8], text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes()).as_ref().to_vec()
        };
        let key = scope.split('/').fold(format!("AWS4{}", ACCESS.1).into_bytes(), |key, part| sign(&key, part));
        let required = ["host", "x-amz-checksum-sha256", "content-md5", "x-amz-content-sha256", "x-amz-date"];
        let is_covered =
            |name: &&str| !self.headers.contains_key(*name) || names.split(';').any(|header| header == *name);
        scope.contains(&format!("/{REGION}/s3/"))
            && required.iter().all(is_covered)
            && HEXLOWER.encode(&sign(&key, &text)) == signature
    }
}

impl Bucket {
    fn store(&mut self, name: &str, content: Option<Vec<u8>>) {
        self.versions.push((name.to_owned(), content.clone()));
        self.objects.insert(name.to_owned(), content);
    }

    /// Names of the existing objects.
    pub fn names(&self) -> Vec<String> {
        self.objects.iter().filter(|(_, content)| content.is_some()).map(|(name, _)| name.clone()).collect()
    }

    /// The error response for an upload that the server rejects.
    fn check_upload(&self, request: &Request) -> Option<Response> {
        let sums = ["x-amz-checksum-sha256", "content-md5"].map(|name| request.headers.contains_key(name));
        match (self.options, sums) {
            (ServerOptions { md5_only: true, .. }, [true, _]) => {
                let message = "Unsupported header 'x-amz-checksum-sha256' received for this API call.";
                Some(error_response(400, "InvalidArgument", message))
            }
            (ServerOptions { is_locked: true, .. }, [false, false]) => {
                let message = "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with Object Lock \
                             parameters";
                Some(error_response(400, "InvalidRequest", message))
            }
            _ => None,
        }
    }

    /// A page of the names directly below a prefix.
    fn list(&self, query: &str) -> Vec<u8> {
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        let params: BTreeMap<&str, String> = pairs.map(|(key, value)| (key, percent_decode(value))).collect();
        let (is_v2, options) = (!self.options.list_v1_only, self.options);
        let token = params.get("continuation-token").filter(|_| is_v2);
        // Continuation tokens deliberately start with characters that clients must escape in XML and in queries.
        let after = token.map(|token| token.strip_prefix("+/=&").expect("a token of this server").to_owned());
        let after = after.or_else(|| params.get("marker").cloned()).unwrap_or_default();
        let prefix = &params["prefix"];
        let (mut keys, mut folders) = (String::new(), BTreeSet::new());
        let (mut scanned, mut last, mut is_truncated, mut has_deleted) = (0, after.clone(), false, false);
        for (name, content) in &self.objects {
            let is_after = *name > after && !(after.ends_with('/') && name.starts_with(&after));
            let Some(rest) = name.strip_prefix(prefix.as_str()).filter(|_| is_after) else { continue };
            let folder = rest.split_once('/').map(|(folder, _)| format!("{prefix}{folder}/"));
            if folder.as_ref().is_some_and(|folder| folders.contains(folder)) {
                continue;
            }
            if scanned == options.page_size {
                is_truncated = !(options.stops_early && has_deleted);
                break;
            }
            scanned += 1;
            last = folder.clone().filter(|_| content.is_some()).unwrap_or_else(|| name.clone());
            match (folder, content) {
                (_, None) => has_deleted = true,
                (Some(folder), _) => drop(folders.insert(folder)),
                (None, Some(content)) => keys.push_str(&format!(
                    "<Contents><Key>{name}</Key><LastModified>2026-01-31T12:00:00.000Z</LastModified><Size>{}</Size></Contents>",
                    content.len()
                )),
            }
        }
        let next = match (is_truncated, is_v2) {
            (false, _) => String::new(),
            (true, true) => format!("<NextContinuationToken>+/=&amp;{last}</NextContinuationToken>"),
            (true, false) => format!("<NextMarker>{last}</NextMarker>"),
        };
        let folders: String = folders
            .iter()
            .map(|folder| format!("<CommonPrefixes><Prefix>{folder}</Prefix></CommonPrefixes>"))
            .collect();
        let inner = format!("<Prefix>{prefix}</Prefix><IsTruncated>{is_truncated}</IsTruncated>{next}{keys}{folders}");
        format!("<ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">{inner}</ListBucketResult>").into()
    }

    fn handle(&mut self, request: &Request) -> Response {
        self.requests += 1;
        let Some(name) = request.path.strip_prefix(&format!("/{BUCKET}")).map(|name| name.trim_start_matches('/'))
        else {
            return error_response(404, "NoSuchBucket", "The specified bucket does not exist");
        };
        if !request.is_signed() {
            return error_response(403, "SignatureDoesNotMatch", "The signature is another one");
        }
        if self.options.fails_every > 0 && self.requests.is_multiple_of(self.options.fails_every) {
            return error_response(503, "SlowDown", "Please reduce your request rate.");
        }
        match request.method.as_str() {
            "PUT" => {
                if let Some(answer) = self.check_upload(request) {
                    return answer;
                }
                self.store(name, Some(request.body.clone()));
                (200, vec![])
            }
            "DELETE" if !self.options.may_delete => error_response(403, "AccessDenied", "Access Denied"),
            "DELETE" => {
                self.store(name, None);
                (204, vec![])
            }
            _ if name.is_empty() => (200, self.list(&request.query)),
            _ => {
                let Some(Some(object)) = self.objects.get(name) else { return error_response(404, "NoSuchKey", "") };
                let range = request.header("range").strip_prefix("bytes=").and_then(|range| range.split_once('-'));
                let Some((from, to)) = range else { return (200, object.clone()) };
                let (from, to): (usize, usize) = (from.parse().expect("a number"), to.parse().expect("a number"));
                (206, object[from..object.len().min(to + 1)].to_vec())
            }
        }
    }
}

impl Server {
    /// Serves this listener, which may belong to another network namespace.
    pub fn start(listener: TcpListener, options: ServerOptions) -> Self {
        let endpoint = format!("http://{}", listener.local_addr().expect("the listener is bound"));
        let bucket = Bucket { options, objects: BTreeMap::new(), versions: Vec::new(), requests: 0 };
        let bucket = Arc::new(Mutex::new(bucket));
        let served = bucket.clone();
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let bucket = served.clone();
                thread::spawn(move || serve_request(&bucket, stream));
            }
        });
        Server { endpoint, bucket }
    }

    /// The bucket, locked for the caller.
    pub fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.bucket.lock()
    }
}

fn serve_request(bucket: &Mutex<Bucket>, mut stream: TcpStream) -> io::Result<()> {
    let request = Request::read(&stream)?;
    let mut bucket = bucket.lock();
    let (mut status, content) = bucket.handle(&request);
    let mut headers = format!("Content-Length: {}\r\nConnection: close\r\n", content.len());
    if status == 206 {
        status = bucket.options.range_status;
        if bucket.options.has_content_range {
            headers += &format!("Content-Range: {}/*\r\n", request.header("range").replace('=', " "));
        }
    }
    drop(bucket);
    let head = format!("HTTP/1.1 {status} So\r\n{headers}\r\n");
    stream.write_all(&[head.into_bytes(), content].concat())
}
