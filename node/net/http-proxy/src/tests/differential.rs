//! Sends the same seeded messages through the direct path and through hyper alone. The machine and the client must
//! receive the same messages, with the same boundaries. `HTTP_FIRST_SEED=n` and `HTTP_SEEDS=count` select other cases,
//! and `make fuzz ONLY=http-paths` runs random ones.

use std::ops::Range;
use std::sync::atomic::Ordering;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncWriteExt, DuplexStream};

use super::scripted::*;
use crate::limits::{DIRECT_BYTES_MAX, HEAD_BYTES_MAX};

const REQUEST_LINES: &str =
    "GET /a?b=c HTTP/1.1|POST /a HTTP/1.1|HEAD / HTTP/1.1|PUT /%2e/{x} HTTP/1.1|GET /? HTTP/1.1";
const ODD_REQUEST_LINES: &str = "GET / HTTP/1.0|GET http://a/b HTTP/1.1|OPTIONS * HTTP/1.1|CONNECT a:1 HTTP/1.1|\
    GET  / HTTP/1.1|get / HTTP/1.1|GET /a#b HTTP/1.1|GET /é HTTP/1.1|GET /< HTTP/1.1|\r\nGET //b HTTP/1.1";
const STATUS_LINES: &str = "HTTP/1.1 200 OK|HTTP/1.1 404 Missing|HTTP/1.1 999 |HTTP/1.1 200";
const ODD_STATUS_LINES: &str = "HTTP/1.0 200 OK|HTTP/1.1 204 No Content|HTTP/1.1 304 Not Modified|HTTP/1.1 099 Low|\
    HTTP/1.1 101 Switching|HTTP/1.1 103 Hints\r\nLink: a\r\n\r\nHTTP/1.1 200 OK|HTTP/1.1 200 é|\r\nHTTP/1.1 200 OK";
const HEADERS: &str = "Accept: */*|X-Empty:|X-Pad: \t a b \t|X-Text: é|Cookie: a=1|Date: today|Keep-Alive: 5|\
    Connection: Keep-Alive|X_Forwarded_For: 10.0.0.1|Forwarded: for=b|Proxy: b|x-real-IP: b|Proxy-Connection: close|\
    Proxy-Authorization: a|Proxy-Authenticate: a|Content_Length: 3|User-Agent: a|Authorization: Basic a|\
    HTTP2-Settings: a|X-Forwarded-Port: 1";
const ODD_HEADERS: &str = "Content-Length: 5|Content-Length: 0|Content-Length: 3|Content-Length: 05|Content-Length: +5|\
    Content-Length: -1|Content-Length: 5, 5|Content-Length: 0x5|Content-Length:|Content-Length : 5|Content-Length:\r\n 5|\
    Content-Length: 18446744073709551621|Transfer-Encoding: chunked|Transfer-Encoding: CHUNKED|\
    Transfer-Encoding: gzip, chunked|Transfer-Encoding: chunked, gzip|Transfer-Encoding: identity|\
    Transfer-Encoding : chunked| Transfer-Encoding: chunked|Transfer-Encoding: \x0bchunked|A: b\nContent-Length: 5|\
    A: b\rContent-Length: 5|A: \0|Host: b|Connection: close|Connection: content-length|Connection: accept, close|\
    Upgrade: b|TE: trailers|Trailer: sum|Expect: nothing|Expect: 100-continue|Authorization: NTLM a|\
    Connection: upgrade\r\nUpgrade: h2c|Transfer-Encoding: chunked\r\nTrailer: sum";
const SIZE_LINES: &str = "5|005|5 \t|5;a=b|5 ;a=\"b\"";
const ODD_SIZE_LINES: &str = "| 5|+5|0x5|5 5|4|6|5;a\nb|5\r|5\n|ffffffffffffffff|10000000000000005";
const TRAILERS: &str = "||Sum: 7\r\n|A:\r\nB: é\r\n";
const ODD_TRAILERS: &str = "Sum\r\n|Sum : 7\r\n| Sum: 7\r\n|Sum: \0\r\n|Sum: 7\r|Content-Length: 9\r\n";
const TOKENS: &str = "\r\n|\n|\r|\r\n\r\n| |\t|:|,|;|0|9|%|/|?|\"|\0|\x7f|é|0\r\n\r\n|chunked|close|HTTP/1.1";

struct Generator(StdRng);

impl Generator {
    /// Picks one of the alternatives, which `|` separates.
    fn pick(&mut self, usual: &'static str, odd: &'static str) -> &'static str {
        let all: Vec<_> = if self.0.random_bool(0.15) { odd } else { usual }.split('|').collect();
        all[self.0.random_range(0..all.len())]
    }

    fn message(&mut self, first_line: &str, mut headers: Vec<&str>) -> Vec<u8> {
        let mut body = String::new();
        match self.0.random_range(0..20) {
            0..7 => {
                headers.push(self.pick("Content-Length: 5|content-LENGTH:5 ", ODD_HEADERS));
                body += "hello";
            }
            7..15 => {
                headers.push(self.pick("Transfer-Encoding: chunked", ODD_HEADERS));
                for _ in 0..self.0.random_range(0..3) {
                    body += &format!("{}\r\nhello", self.pick(SIZE_LINES, ODD_SIZE_LINES));
                    body += self.pick("\r\n", "\r\n|\n|\r||xx");
                }
                if self.0.random_bool(0.1) {
                    let size = self.0.random_range(1..200_000);
                    body += &format!("{size:x}\r\n{}\r\n", "x".repeat(size));
                }
                body += &format!("0\r\n{}\r\n", self.pick(TRAILERS, ODD_TRAILERS));
            }
            15 => headers.extend(vec!["Many: a"; self.0.random_range(95..105)]),
            _ => {}
        }
        for _ in 0..self.0.random_range(0..4) {
            headers.insert(self.0.random_range(0..=headers.len()), self.pick(HEADERS, ODD_HEADERS));
        }
        let head = [&[first_line][..], &headers, &["", ""]].concat().join(self.pick("\r\n", "\n"));
        let mut bytes = (head + &body).into_bytes();
        while !bytes.is_empty() && self.0.random_bool(0.35) {
            self.mutate(&mut bytes);
        }
        bytes
    }

    fn mutate(&mut self, bytes: &mut Vec<u8>) {
        let mut at = self.0.random_range(0..bytes.len());
        // Parsers differ most at delimiters.
        if self.0.random() {
            at += bytes[at..].iter().position(|byte| b"\r\n: ".contains(byte)).unwrap_or(0);
        }
        let end = bytes.len().min(at + self.0.random_range(1..40));
        let (range, replacement) = match self.0.random_range(0..10) {
            0 => (at..bytes.len(), Vec::new()),
            1 => (at..at + 1, Vec::new()),
            2 => (at..end, Vec::new()),
            3 => (at..at + 1, vec![self.0.random()]),
            4 => (at..at + 1, vec![bytes[at] ^ (1u8 << self.0.random_range(0..8u8))]),
            5 => (at..at, bytes[at..end].to_vec()),
            // Moves the end of the head to either side of the direct path's limit.
            6 => (at..at, vec![b'a'; DIRECT_BYTES_MAX - self.0.random_range(0..200)]),
            _ => (at..at, self.pick(TOKENS, ODD_HEADERS).into()),
        };
        bytes.splice(range, replacement);
    }
}

/// Writes in two parts, split at a position that depends on the seed.
async fn write_split(stream: &mut DuplexStream, bytes: &[u8], seed: u64) {
    let (first, second) = bytes.split_at((seed as usize % 251).min(bytes.len()));
    let _ = stream.write_all(first).await;
    tokio::task::yield_now().await;
    let _ = stream.write_all(second).await;
}

/// Removes one complete message from `input`, and describes it without header order, dates and chunk boundaries.
/// Panics if its framing is ambiguous, since the ingress must never send such a message.
fn take_message(input: &mut Vec<u8>, is_head: bool) -> Option<String> {
    let text =
        String::from_utf8(input.iter().map(|byte| if byte.is_ascii() { *byte } else { b'?' }).collect()).unwrap();
    let (head, mut rest) = text.split_once("\r\n\r\n")?;
    let mut lines: Vec<String> = head.split("\r\n").map(|line| line.trim_end().to_lowercase()).collect();
    assert!(!lines.iter().any(|line| line.contains(['\r', '\n'])), "{head:?}");
    lines
        .iter_mut()
        .filter(|line| line.starts_with("date:") && line.ends_with("gmt"))
        .for_each(|line| line.truncate(5));
    lines[1..].sort();
    let is_framing = |line: &&String| line.starts_with("content-length:") || line.starts_with("transfer-encoding:");
    let mut body = String::new();
    match lines.iter().filter(is_framing).map(String::as_str).collect::<Vec<_>>()[..] {
        _ if is_head => {}
        [] => {}
        ["transfer-encoding: chunked"] => {
            while !rest.starts_with("0\r\n") {
                let (size, after) = rest.split_once("\r\n")?;
                let (data, after) = after.split_at_checked(usize::from_str_radix(size, 16).unwrap() + 2)?;
                body += data.strip_suffix("\r\n").unwrap();
                rest = after;
            }
            let (trailers, after) = rest[1..].split_once("\r\n\r\n")?;
            (body, rest) = (body + trailers, after);
        }
        [length] => {
            let length = length.strip_prefix("content-length: ").and_then(|length| length.parse().ok());
            let (data, after) = rest.split_at_checked(length.unwrap_or_else(|| panic!("invalid length: {head:?}")))?;
            (body, rest) = (data.to_owned(), after);
        }
        _ => panic!("ambiguous framing: {head:?}"),
    }
    input.drain(..text.len() - rest.len());
    Some(format!("{lines:?} {body}"))
}

/// Sends `requests` on one connection. Returns the complete requests at the machine, and the responses.
async fn observe_requests(ingress: &mut Scripted, path: Path, requests: &[u8], seed: u64) -> Vec<String> {
    let (mut client, mut machines, mut seen) = (ingress.connect(path), Vec::new(), Vec::new());
    write_split(&mut client, requests, seed).await;
    loop {
        let received = receive(&mut client).await;
        let mut text = received.text();
        if requests.len() > HEAD_BYTES_MAX {
            // For a head that is both invalid and too large, hyper's status depends on the size of its reads.
            text = text.replace("431 request header fields too large", "400 bad request");
        }
        seen.extend(text.lines().filter(|line| !line.starts_with("date:")).map(str::to_owned));
        machines.extend(std::iter::from_fn(|| ingress.dialed.try_recv().ok()));
        let before = seen.len();
        for machine in &mut machines {
            let mut bytes = receive(machine).await.bytes;
            if let Some(request) = take_message(&mut bytes, false) {
                assert!(bytes.is_empty(), "seed {seed}: data follows {request}");
                seen.push(request);
                let _ = machine.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await;
                break;
            }
        }
        if seen.len() == before {
            seen.push(format!("closed: {}", received.is_closed));
            return seen;
        }
    }
}

/// Lets the machine send `response` and close. Returns the client's response if it is complete.
async fn observe_response(ingress: &mut Scripted, path: Path, response: &[u8], seed: u64) -> Option<String> {
    let (mut client, is_head) = (ingress.connect(path), seed.is_multiple_of(7));
    // A request with a body is not retried.
    let request =
        format!("{} / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\nx", if is_head { "HEAD" } else { "GET" });
    client.write_all(request.as_bytes()).await.unwrap();
    write_split(&mut ingress.accept().await, response, seed).await;
    let mut received = receive(&mut client).await;
    let mut hints = String::new();
    while received.bytes.starts_with(b"HTTP/1.1 103") {
        hints += &take_message(&mut received.bytes, false).unwrap();
    }
    let message = take_message(&mut received.bytes, is_head).map(|message| hints + &message);
    assert!(if message.is_some() { received.bytes.is_empty() } else { received.is_closed }, "seed {seed}");
    message
}

/// The one case in which the direct path is stricter: hyper accepts some of these responses.
fn has_bare_line_feed_in_trailers(response: &[u8]) -> bool {
    let text = String::from_utf8_lossy(response);
    text.rsplit_once("\n0\r\n").is_some_and(|(_, trailers)| trailers.replace("\r\n", "").contains('\n'))
}

fn seeds() -> Range<u64> {
    let read = |name, default: u64| std::env::var(name).map_or(default, |number| number.parse().unwrap());
    let first = read("HTTP_FIRST_SEED", 0);
    first..first + read("HTTP_SEEDS", 2_000)
}

fn excerpt(bytes: &[u8]) -> String {
    bytes[..bytes.len().min(400)].escape_ascii().to_string()
}

/// The comparison proves nothing unless many cases stay on the direct path, and many leave it.
fn assert_both_paths_ran(ingress: &Scripted) {
    let percent = ingress.handovers.load(Ordering::Relaxed) * 100 / seeds().count();
    assert!(seeds().count() < 1_000 || (20..80).contains(&percent), "{percent} % of the cases were handed to hyper");
}

#[tokio::test(start_paused = true)]
async fn requests_are_parsed_as_by_hyper() {
    let mut ingress = Scripted::new();
    for seed in seeds() {
        let mut generator = Generator(StdRng::seed_from_u64(seed));
        let line = generator.pick(REQUEST_LINES, ODD_REQUEST_LINES);
        let host = generator.pick("Host: a|host: A.:80", "Host: a|Host:|Host: b|Host: a:\"|Hos: a");
        // The surrounding requests reveal any disagreement about the boundaries.
        let requests = [GET, &generator.message(line, vec![host]), GET].concat();
        let direct = observe_requests(&mut ingress, Path::Direct, &requests, seed).await;
        let hyper = observe_requests(&mut ingress, Path::Hyper, &requests, seed).await;
        assert_eq!(direct, hyper, "seed {seed}: {}", excerpt(&requests));
    }
    assert_both_paths_ran(&ingress);
}

#[tokio::test(start_paused = true)]
async fn responses_are_parsed_as_by_hyper() {
    let mut ingress = Scripted::new();
    for seed in seeds() {
        let mut generator = Generator(StdRng::seed_from_u64(seed));
        let line = generator.pick(STATUS_LINES, ODD_STATUS_LINES);
        let response = generator.message(line, Vec::new());
        let direct = observe_response(&mut ingress, Path::Direct, &response, seed).await;
        let hyper = observe_response(&mut ingress, Path::Hyper, &response, seed).await;
        if direct.is_some() || !has_bare_line_feed_in_trailers(&response) {
            assert_eq!(direct, hyper, "seed {seed}: {}", excerpt(&response));
        }
    }
    assert_both_paths_ran(&ingress);
}

#[tokio::test(start_paused = true)]
async fn chunked_encoding_overrides_the_length_of_a_response() {
    let response = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n";
    for path in PATHS {
        assert!(observe_response(&mut Scripted::new(), path, response, 1).await.unwrap().ends_with(" hello"));
    }
}
