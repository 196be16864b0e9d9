#![expect(clippy::disallowed_methods, reason = "writes the files to serve")]

use smartnode_js_engine::worker::{Asset, BLOBS_FILE, NotFoundHandling, WorkerFirst};

use super::*;
use crate::conditional::header_map;

const NAMES: &str = "/index.html /404.html /file.html /folder/index.html /both.html /both/index.html /raw /raw.html \
                     /app.js /docs/404.html /admin/key.txt /ü[1].txt";

fn with_contents(mut assets: Assets, contents: Vec<(&str, Vec<u8>)>) -> Files {
    let (directory, mut all) = (tempfile::tempdir().unwrap(), Vec::new());
    for (name, bytes) in contents {
        let content = Blob { offset: all.len() as u64, bytes: bytes.len() as u64 };
        assets.files.insert(name.to_owned(), Asset { content, etag: format!("{:x}", all.len()) });
        all.extend(bytes);
    }
    std::fs::write(directory.path().join(BLOBS_FILE), all).unwrap();
    Files::new(assets, Arc::new(Blobs::open(directory.path()).unwrap()))
}

/// A site in which each file contains its name.
fn site(assets: Assets) -> Files {
    with_contents(assets, NAMES.split_whitespace().map(|name| (name, name.into())).collect())
}

fn request(method: &str, url: &str, headers: &str) -> Request<Body> {
    let mut request = Request::builder().method(method).uri(url).body(full("")).unwrap();
    *request.headers_mut() = header_map(headers);
    request
}

/// The status, followed by the location or the body.
async fn summary(response: Response<Body>) -> String {
    let (head, body) = response.into_parts();
    let body = String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap();
    format!("{} {}", head.status.as_u16(), header_text(&head.headers, &LOCATION).unwrap_or(&body)).trim().to_owned()
}

async fn expect(files: &Files, cases: &[(&str, &str)]) {
    for (url, expected) in cases {
        assert_eq!(summary(files.handle(request("GET", url, "")).await).await, *expected, "{url}");
    }
}

#[tokio::test]
async fn html_handling_serves_each_page_at_one_path() {
    use HtmlHandling::{AutoTrailingSlash, DropTrailingSlash, ForceTrailingSlash};
    let cases = [
        ("/", ["200 /index.html", "200 /index.html", "200 /index.html", "404"]),
        ("/index", ["307 /", "307 /", "307 /", "404"]),
        ("/index.html", ["307 /", "307 /", "307 /", "200 /index.html"]),
        ("/file", ["200 /file.html", "307 /file/", "200 /file.html", "404"]),
        ("/file/", ["307 /file", "200 /file.html", "307 /file", "404"]),
        ("/file.html?a=b", ["307 /file?a=b", "307 /file/?a=b", "307 /file?a=b", "200 /file.html"]),
        ("/file/index.html", ["307 /file", "307 /file/", "307 /file", "404"]),
        ("/folder", ["307 /folder/", "307 /folder/", "200 /folder/index.html", "404"]),
        ("/folder/", ["200 /folder/index.html", "200 /folder/index.html", "307 /folder", "404"]),
        ("/folder.html", ["307 /folder/", "307 /folder/", "307 /folder", "404"]),
        ("/folder/index", ["307 /folder/", "307 /folder/", "307 /folder", "404"]),
        ("/both", ["200 /both.html", "307 /both/", "200 /both.html", "404"]),
        ("/both/", ["200 /both/index.html", "200 /both/index.html", "307 /both", "404"]),
        ("/both.html", ["307 /both", "200 /both.html", "307 /both", "200 /both.html"]),
        ("/both/index.html", ["307 /both/", "307 /both/", "200 /both/index.html", "200 /both/index.html"]),
        ("/raw", ["200 /raw"; 4]),
        ("/raw.html", ["200 /raw.html", "307 /raw/", "200 /raw.html", "200 /raw.html"]),
        ("/app.js/", ["404"; 4]),
    ];
    let modes = [AutoTrailingSlash, ForceTrailingSlash, DropTrailingSlash, HtmlHandling::None];
    for (column, html_handling) in modes.into_iter().enumerate() {
        let files = site(Assets { html_handling, ..Assets::default() });
        expect(&files, &cases.map(|(url, expected)| (url, expected[column]))).await;
    }
}

#[tokio::test]
async fn missing_files_get_the_index_or_the_nearest_error_page() {
    let files = site(Assets { not_found_handling: NotFoundHandling::SinglePageApplication, ..Assets::default() });
    expect(&files, &[("/users/@ada", "200 /index.html"), ("/app.js", "200 /app.js")]).await;
    let files = site(Assets { not_found_handling: NotFoundHandling::NotFoundPage, ..Assets::default() });
    expect(&files, &[("/docs/a/b", "404 /docs/404.html"), ("/docs2/a", "404 /404.html")]).await;
}

#[tokio::test]
async fn pages_output_gets_the_responses_of_pages() {
    let assets = Assets {
        is_pages: true,
        not_found_handling: NotFoundHandling::SinglePageApplication,
        headers: "/app.js\n ! Access-Control-Allow-Origin\n Referrer-Policy: no-referrer\n/*\n Cache-Control: a".into(),
        ..Assets::default()
    };
    let site = || {
        let names = ["/index.html", "/file.html", "/app.js", "/docs/404.html"];
        with_contents(assets.clone(), names.map(|name| (name, name.into())).into())
    };
    let (pages, of_0_5) = (site().following_miniflare(true), site().following_miniflare(false));
    for (files, url, expected) in [
        (&pages, "/file", "200 * strict-origin-when-cross-origin nosniff a"),
        (&pages, "/file.html", "308 * strict-origin-when-cross-origin - a"),
        (&pages, "/app.js", "200 - no-referrer nosniff a"),
        (&pages, "/none", "200 * strict-origin-when-cross-origin nosniff a"),
        (&pages, "/docs/none", "404 * strict-origin-when-cross-origin nosniff no-store"),
        (&of_0_5, "/file.html", "307 - - - a"),
        (&of_0_5, "/docs/none", "200 - - - a"),
    ] {
        let response = files.handle(request("GET", url, "")).await;
        let names = [ACCESS_CONTROL_ALLOW_ORIGIN, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS, CACHE_CONTROL];
        let values = names.map(|name| header_text(response.headers(), &name).unwrap_or("-"));
        assert_eq!(format!("{} {}", response.status().as_u16(), values.join(" ")), expected, "{url}");
    }
    assert_eq!(with_contents(assets.clone(), vec![]).handle(request("POST", "/", "")).await.status(), 405);
}

#[tokio::test]
async fn other_spellings_of_a_path_are_redirected_within_the_site() {
    let long = format!("/{}", "a".repeat(PATH_BYTES_MAX));
    let cases = [
        ("/%C3%BC%5B1%5D.txt", "200 /ü[1].txt"),
        ("/%c3%bc[1].txt", "307 /%C3%BC%5B1%5D.txt"),
        ("/%61dmin%2Fkey.txt", "307 /admin/key.txt"),
        ("//folder", "307 /folder/"),
        ("/%2Ffile.html", "307 /file"),
        ("//example.org/index.html", "404"),
        ("/folder/../app.js", "404"),
        ("/%ff%00%", "404"),
        (&long, "414 the path exceeds 16384 bytes"),
    ];
    expect(&site(Assets::default()), &cases).await;
}

#[test]
fn requests_go_to_files_or_to_the_script() {
    let patterns = WorkerFirst::Patterns(["/admin/*", "/api/*", "!/api/docs/*"].map(String::from).into());
    let settings = [WorkerFirst::All(false), WorkerFirst::All(true), patterns];
    let navigate = "sec-fetch-mode: navigate";
    let cases = [
        ("/app.js", "", [true, false, true]),
        ("/file.html", "", [true, false, true]),
        ("/old", "", [true, false, true]),
        ("/admin/key.txt", "", [true, false, false]),
        ("//%61dmin/key.txt", "", [true, false, false]),
        ("/api/users", navigate, [true, false, false]),
        ("/api/docs/a", "", [false, false, true]),
        ("/missing", "", [false, false, true]),
        ("/missing", navigate, [true, false, true]),
    ];
    let serves = |files: &Files, url, headers| files.serves(&request("GET", url, headers).into_parts().0, true);
    let app = Assets { not_found_handling: NotFoundHandling::SinglePageApplication, ..Assets::default() };
    for (column, run_worker_first) in settings.into_iter().enumerate() {
        let files =
            site(Assets { run_worker_first: run_worker_first.clone(), redirects: "/old /".into(), ..app.clone() });
        for (url, headers, expected) in cases {
            assert_eq!(serves(&files, url, headers), expected[column], "{url} {headers} {run_worker_first:?}");
        }
        let files = site(Assets { run_worker_first, ..Assets::default() });
        assert!(!serves(&files, "/missing", navigate), "there is no fallback page");
        assert!(files.serves(&request("GET", "/missing", "").into_parts().0, false));
    }
    let navigates =
        |date, flag: &str| serves(&site(app.clone()).with_compatibility(date, &[flag.into()]), "/a", navigate);
    assert!(navigates("2025-04-01", "") && navigates("2024-01-01", "assets_navigation_prefers_asset_serving"));
    assert!(!navigates("2025-03-31", "") && !navigates("2026-01-01", "assets_navigation_has_no_effect"));
}

#[tokio::test]
async fn first_matching_redirect_applies() {
    let redirects = "\u{feff}# moved\r\n/app.js\t/file 301 # gone\r\n/blog/first /one\n/blog/:year/:slug /posts/:slug?y=:year 308\n\
                     /blog/* https://example.org/:splat#top\n/blog/late /never\n/strip/* /:splat\n/alias/* /:splat.html 200\n\
                     /café /ü\n";
    let files = site(Assets { redirects: redirects.into(), ..Assets::default() });
    assert_eq!(files.warnings(), [""; 0]);
    let cases = [
        ("/app.js?v=1", "301 /file?v=1"),
        ("/blog/first", "302 /one"),
        ("/blog/2024/a%2Fb?q", "308 /posts/a%2Fb?y=2024"),
        ("/blog/late?q", "302 https://example.org/late?q#top"),
        ("/strip//example.org", "302 /example.org"),
        ("/strip/\\example.org", "302 /%5Cexample.org"),
        ("/strip/https://example.org", "302 /https://example.org"),
        ("/alias/file", "200 /file.html"),
        ("/alias/missing", "404"),
        ("/caf%C3%A9", "302 /%C3%BC"),
    ];
    expect(&files, &cases).await;
}

#[tokio::test]
async fn invalid_and_excess_rules_are_ignored_with_warnings() {
    let mut redirects = "/* /index.html 200\n/a\n/a /b 404\n/a b\n/a https://example.org 200\n/a?b /c\n".to_owned();
    redirects.extend((0..2_001).map(|number| format!("/s{number} /\n")));
    redirects.extend((0..130).map(|number| format!("/d{number}/* /\n")));
    let headers = format!("X-Early: 1\n/*\nContent-Length: 1\nX-Long: {}\nhttp://a/\nX-Stray: 1", "a".repeat(2_000));
    let files = site(Assets { redirects, headers, ..Assets::default() });
    let warnings = files.warnings().join("\n");
    for expected in [
        "ignored _redirects:1: the rule would match its own destination",
        "ignored _redirects:3: the status must be",
        "ignored _redirects:2007: more than 2000 redirects without wildcards",
        "ignored _redirects:2108: more than 100 redirects with wildcards",
        "ignored 17 more lines of _redirects",
        "ignored _headers:1: expected",
        "ignored _headers:3: content-length cannot be changed",
        "ignored _headers:4: the line is longer",
        "ignored _headers:6: expected",
    ] {
        assert!(warnings.contains(expected), "no {expected:?} in {warnings}");
    }
    expect(&files, &[("/app.js", "200 /app.js"), ("/s1999", "302 /"), ("/s2000", "404"), ("/a", "404")]).await;
    assert!(!files.handle(request("GET", "/", "")).await.headers().contains_key("x-stray"));
}

#[tokio::test]
async fn header_rules_replace_defaults_and_join_each_other() {
    let headers = "/*\r\n\tX-Tag: all\r\n\tX-Frame-Options: DENY\r\n/:name.js\n  Cache-Control: max-age=9\n  X-Tag: :name\n  \
                   ! X-Frame-Options\n  Link: <https://example.org>\nhttps://:site.Example.org/*\n  X-Site: :site/:splat";
    let files = site(Assets { headers: headers.into(), ..Assets::default() });
    let response = files.handle(request("GET", "/app.js", "host: WWW.example.org:8080")).await;
    let expected = "cache-control: max-age=9\nx-tag: all, app\nlink: <https://example.org>\nx-site: www/app.js";
    header_map(expected).iter().for_each(|(name, value)| assert_eq!(response.headers()[name], value));
    assert!(!response.headers().contains_key("x-frame-options"));
    let response = files.handle(request("GET", "http://other.example/missing", "")).await;
    assert_eq!(*response.headers(), header_map("x-tag: all\nx-frame-options: DENY"));
}

#[tokio::test]
async fn header_rules_keep_text_beyond_ascii() {
    let files = site(Assets { headers: "/*\n  X-Author: Zoë".into(), ..Assets::default() });
    assert_eq!(files.handle(request("GET", "/app.js", "")).await.headers()["x-author"].as_bytes(), "Zoë".as_bytes());
}

#[tokio::test]
async fn methods_conditions_and_ranges_are_honoured() {
    let files = site(Assets::default());
    let head = files.handle(request("HEAD", "/app.js", "")).await;
    assert_eq!(head.headers()["content-length"], "7");
    assert_eq!(head.headers()["content-type"], "text/javascript; charset=utf-8");
    let unchanged = format!("if-none-match: {}", header_text(head.headers(), &ETAG).unwrap());
    assert_eq!(summary(head).await, "200");
    for (method, url, headers, expected) in [
        ("GET", "/app.js", &*unchanged, "304"),
        ("GET", "/raw", &unchanged, "200 /raw"),
        ("GET", "/app.js", "range: bytes=1-3", "206 app"),
        ("GET", "/app.js", "range: bytes=7-", "416"),
        ("POST", "/app.js", "", "405"),
        ("POST", "/file.html", "", "405"),
        ("POST", "/missing", "", "404"),
    ] {
        assert_eq!(summary(files.handle(request(method, url, headers)).await).await, expected, "{method} {url}");
    }
    let private = files.handle(request("GET", "/app.js", "authorization: Basic YTpi")).await;
    assert!(!private.headers().contains_key(CACHE_CONTROL));
}

#[tokio::test]
async fn large_files_are_streamed_in_chunks() {
    let content: Vec<u8> = (0..3 * CHUNK_BYTES + 5).map(|at| (at % 251) as u8).collect();
    let files =
        with_contents(Assets::default(), vec![("/a", vec![1; 9]), ("/large", content.clone()), ("/z", vec![2])]);
    for (headers, start) in [("", 0), ("range: bytes=1000-", 1000)] {
        let (mut body, mut received) = (files.handle(request("GET", "/large", headers)).await.into_body(), Vec::new());
        while let Some(frame) = body.frame().await {
            let chunk = frame.unwrap().into_data().unwrap();
            assert!(chunk.len() as u64 <= CHUNK_BYTES);
            received.extend(chunk);
        }
        assert!(received == content[start..]);
    }
}
