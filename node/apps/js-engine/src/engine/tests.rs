//! Small scripts and their expected responses. workerd and Deno respond identically where they have the API.

mod html;
mod standards;

use std::io::ErrorKind;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

/// Pairs of a script and its expected response. Each script is the body of an async function with the arguments
/// `request`, `env` and `ctx`. A result that is not a string is returned as JSON.
const SCRIPTS: [(&str, &str); 34] = [
    (
        r#"const url = new URL("../b?x=1#y", "https://u:p@example.org:8443/a/c");
           url.searchParams.append("z", "ü &");
           return [url.href, url.host, url.origin];"#,
        r##"["https://u:p@example.org:8443/b?x=1&z=%C3%BC+%26#y","example.org:8443","https://example.org:8443"]"##,
    ),
    (
        r#"const query = new URLSearchParams("a=1&b=2&a=3"); query.set("a", "4"); query.delete("b");
           return [query.toString(), query.size, [...query], URL.canParse("no")];"#,
        r#"["a=4",1,[["a","4"]],false]"#,
    ),
    (
        r#"const headers = new Headers({ "X-A": "1" }); headers.append("x-a", " 2 ");
           headers.append("Set-Cookie", "a=1"); headers.append("set-cookie", "b=2");
           return [[...headers], headers.getSetCookie()];"#,
        r#"[[["set-cookie","a=1"],["set-cookie","b=2"],["x-a","1, 2"]],["a=1","b=2"]]"#,
    ),
    (
        r#"const euro = new Uint8Array([0xe2, 0x82, 0xac]); const decoder = new TextDecoder();
           const parts = decoder.decode(euro.slice(0, 2), { stream: true }) + decoder.decode(euro.slice(2));
           return [new TextEncoder().encode("ä€").length, parts, btoa("hi"), atob("aGk=")];"#,
        r#"[5,"€","aGk=","hi"]"#,
    ),
    (
        r#"const words = new ReadableStream({ start(to) { to.enqueue("a"); to.enqueue("b"); to.close(); } });
           return new Response(words.pipeThrough(new TextEncoderStream())).text();"#,
        "ab",
    ),
    (
        r#"const [one, two] = new Response("xy").body.tee(); let length = 0;
           for await (const piece of one) length += piece.length;
           return [length, await new Response(two).text()];"#,
        r#"[2,"xy"]"#,
    ),
    (
        r#"const answer = Response.json({ a: 1 }, { status: 201 }); const copy = answer.clone();
           return [await answer.json(), await copy.text(), answer.status, answer.headers.get("content-type"), answer.bodyUsed];"#,
        r#"[{"a":1},"{\"a\":1}",201,"application/json",true]"#,
    ),
    (
        r#"const asked = new Request("http://a/", { method: "post", body: new URLSearchParams({ a: "1" }) });
           return [asked.method, asked.headers.get("content-type"), await asked.text()];"#,
        r#"["POST","application/x-www-form-urlencoded;charset=UTF-8","a=1"]"#,
    ),
    (
        r#"const form = new FormData(); form.append("a", "1"); form.append("f", new File(["x"], "x.txt", { type: "text/css" }));
           const read = await new Response(form).formData(); const file = read.get("f");
           return [read.get("a"), file.name, file.type, await file.text()];"#,
        r#"["1","x.txt","text/css","x"]"#,
    ),
    (
        r#"const digest = await crypto.subtle.digest("SHA-256", new TextEncoder().encode("abc"));
           return new Uint8Array(digest).toHex();"#,
        "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad",
    ),
    (
        r#"const bytes = (text) => new TextEncoder().encode(text); const algorithm = { name: "HMAC", hash: "SHA-256" };
           const key = await crypto.subtle.importKey("raw", bytes("key"), algorithm, false, ["sign", "verify"]);
           const data = bytes("The quick brown fox jumps over the lazy dog");
           const signature = await crypto.subtle.sign("HMAC", key, data);
           const right = await crypto.subtle.verify("HMAC", key, signature, data);
           return [new Uint8Array(signature).toHex(), right, await crypto.subtle.verify("HMAC", key, signature, bytes("x"))];"#,
        r#"["f7bc83f430538424b13298e6aa6fb143ef4d59a14946175997479dbc2d1a3cd8",true,false]"#,
    ),
    (
        r#"const random = crypto.getRandomValues(new Uint32Array(4));
           return [/^[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-[89ab]/.test(crypto.randomUUID()), random.some((one) => one > 0)];"#,
        "[true,true]",
    ),
    (
        r#"const a = { when: new Date(0), map: new Map([[1, { list: [1n] }]]) }; a.self = a;
           const b = structuredClone(a);
           return [b.self === b, b !== a, b.when.getTime(), b.map.get(1).list[0] === 1n];"#,
        "[true,true,0,true]",
    ),
    (r#"try { structuredClone(() => 1); } catch (error) { return error.name; }"#, "DataCloneError"),
    (
        r#"const order = [];
           await new Promise((done) => {
             setTimeout(() => { order.push("b"); done(); }, 5);
             setTimeout(() => order.push("a"), 0);
             clearTimeout(setTimeout(() => order.push("never"), 1));
             queueMicrotask(() => order.push("first"));
           });
           return order.join();"#,
        "first,a,b",
    ),
    (
        r#"const controller = new AbortController(); let received = 0;
           controller.signal.addEventListener("abort", () => { received += 1; }); controller.abort("why"); controller.abort();
           return [controller.signal.reason, received, AbortSignal.any([controller.signal]).aborted];"#,
        r#"["why",1,true]"#,
    ),
    (
        r#"const signal = AbortSignal.timeout(1); await new Promise((done) => { signal.onabort = done; });
           return signal.reason.name;"#,
        "TimeoutError",
    ),
    (
        r#"const target = new EventTarget(); const received = [];
           target.addEventListener("x", (event) => received.push(event.detail), { once: true });
           target.dispatchEvent(new CustomEvent("x", { detail: 1 })); target.dispatchEvent(new CustomEvent("x", { detail: 2 }));
           return received;"#,
        "[1]",
    ),
    (
        r#"const blob = new Blob(["ab", new Uint8Array([99])]); return [blob.size, await blob.slice(1).text()];"#,
        r#"[3,"bc"]"#,
    ),
    (r#"return new URLPattern({ pathname: "/books/:id" }).exec("https://a/books/7").pathname.groups.id;"#, "7"),
    (
        r#"return [env.NAME, typeof process, self === globalThis, request.method, request.headers.get("x")];"#,
        r#"["value","undefined",true,"POST","y"]"#,
    ),
    (r#"return [await request.clone().text(), (await request.arrayBuffer()).byteLength];"#, r#"["body",4]"#),
    (
        r#"const words = async (wrong) => { try { await wrong(); return "nothing"; } catch (error) { return error.name; } };
           return [await words(() => new Response("", { status: 99 })), await words(() => new Request("/relative")),
                   await words(() => new Headers({ "a b": "" })), await words(() => new Response("x", { status: 204 }))];"#,
        r#"["RangeError","TypeError","TypeError","TypeError"]"#,
    ),
    (
        r#"const { data, text, page } = await import("./data.js"); return [data.a, text, page, import.meta.url];"#,
        r#"[1,"words\n","<p>","file:///main.js"]"#,
    ),
    (
        r#"const bytes = (text) => new TextEncoder().encode(text); const { subtle } = crypto; const lengths = [];
           for (const algorithm of [{ name: "ECDSA", namedCurve: "P-256", hash: "SHA-256" },
                                    { name: "ECDSA", namedCurve: "P-384", hash: "SHA-384" }, { name: "Ed25519" }]) {
             const { privateKey, publicKey } = await subtle.generateKey(algorithm, true, ["sign", "verify"]);
             const key = await subtle.importKey("jwk", await subtle.exportKey("jwk", privateKey), algorithm, false, ["sign"]);
             const signature = await subtle.sign(algorithm, key, bytes("x"));
             lengths.push(signature.byteLength, await subtle.verify(algorithm, publicKey, signature, bytes("x")));
           }
           return lengths;"#,
        "[64,true,96,true,64,true]",
    ),
    (
        r#"const jwk = { kty: "RSA", e: "AQAB", n: "2JyjBEqFUvX8yL3HT34Drmiu1pGTzWGcdlr-v9jWAlpUXklTTZysvW-IOAyl8Ms1xRjv2rnWY_d-HIOCx-kdt8rQiKW9pEWVFt_HFB3ZcIRxUhxLnhTkLlBL5mYZIXm7Q6zeKHwnOrvUk5EzPJ4HEkRJ-rvtrkT0xN_9nOcL_3yJKCS0gFM2a_WxCaRx_pdMBVehlya-dpjKScbtsHsBSrBrWvWdDsGdJcZkbykgc8fXJh1l7vX8nlkpx_DmBvnYJXsMpSjTFJTOM5rHiSEMI8RYSuyQR5no4wcFOl8wvcJpBxkDUGwGeE0zkxpxVWzSTP4TzeQeANESTX1oi4lqOQ" };
           const token = "eyJhbGciOiJSUzI1NiJ9.eyJzdWIiOiJBZGEifQ.1pvt0WVsew2sDZ_2d3NcjcIcNEC5wEv9qqjHwUQQUp5pMvUCdeTIiSBxlu4vDJcgC-hfA5wdsUsYM57OdDrfg4_WjHcnnhe8Y91ZGcSPEqgKWcQqjgf51GMXb89zz-h6l8Qq36mSWGOWVM9daoLKNv8aTnB3QrSKGdMLyf9W4mSoFQXSEpGyiQWnekO0Tkfou3vkT_0_B2yt1FDVfaOXeB_uYhTPhNsqeCv3hEHXBHm51JUsR164BdTa1HkAzE2vxVSocQ11B65YxnGKFVH1NGrfMN4NBwQjnaSw1-41uccCcKBAQNUgKBpWsIcxPMbZ3VkquLf2WlJYvpqWyvW-Uw";
           const [head, body, signature] = token.split("."); const algorithm = { name: "RSASSA-PKCS1-v1_5", hash: "SHA-256" };
           const key = await crypto.subtle.importKey("jwk", jwk, algorithm, false, ["verify"]);
           const signed = Uint8Array.fromBase64(signature, { alphabet: "base64url" });
           const verify = (text) => crypto.subtle.verify(algorithm, key, signed, new TextEncoder().encode(text));
           return [await verify(`${head}.${body}`), await verify(`${head}.x`)];"#,
        "[true,false]",
    ),
    (
        r#"const bytes = (text) => new TextEncoder().encode(text); const { subtle } = crypto; const name = "AES-GCM";
           const password = await subtle.importKey("raw", bytes("password"), "PBKDF2", false, ["deriveBits", "deriveKey"]);
           const how = { name: "PBKDF2", hash: "SHA-256", salt: bytes("salt"), iterations: 1 }; const iv = new Uint8Array(12);
           const key = await subtle.deriveKey(how, password, { name, length: 256 }, false, ["encrypt", "decrypt"]);
           const sealed = new Uint8Array(await subtle.encrypt({ name, iv }, key, bytes("words")));
           const text = new TextDecoder().decode(await subtle.decrypt({ name, iv }, key, sealed)); sealed[0] ^= 1;
           const failed = await subtle.decrypt({ name, iv }, key, sealed).catch((error) => error.name);
           return [new Uint8Array(await subtle.deriveBits(how, password, 256)).toHex(), text, failed, subtle.timingSafeEqual(iv, iv)];"#,
        r#"["120fb6cffcf8b32c43e7225256c4f837a86548c92ccc35480805987cb70be17b","words","OperationError",true]"#,
    ),
    (
        r#"const packed = new Response("x".repeat(5000)).body.pipeThrough(new CompressionStream("gzip"));
           const bytes = await new Response(packed).bytes();
           const back = new Response(bytes).body.pipeThrough(new DecompressionStream("gzip"));
           return [bytes.length < 100, (await new Response(back).text()).length];"#,
        "[true,5000]",
    ),
    (
        r#"const key = "http://app/kept"; const before = await caches.default.match(key);
           await caches.default.put(key, new Response("answer", { headers: { "cache-control": "max-age=60" } }));
           return [before === undefined, await (await caches.default.match(new Request(key))).text()];"#,
        r#"[true,"answer"]"#,
    ),
    (
        r#"const [one, two] = Object.values(new WebSocketPair()); const received = []; one.accept(); two.accept();
           two.onmessage = ({ data }) => received.push(typeof data === "string" ? data : data.byteLength);
           const closed = new Promise((done) => two.addEventListener("close", done));
           one.send("a"); one.send(new Uint8Array(3)); one.close(4000, "so");
           const { code, reason, wasClean } = await closed; return [received, code, reason, wasClean, two.readyState];"#,
        r#"[["a",3],4000,"so",true,3]"#,
    ),
    (
        r#"const { Buffer } = await import("node:buffer");
           return [Buffer.from("aGk=", "base64").toString(), Buffer.from("hi").toString("hex"), Buffer.alloc(2).length];"#,
        r#"["hi","6869",2]"#,
    ),
    (
        r#"const page = `<!doctype html><head><title>a</title></head><body><a class="x y" href=/old>b</a><script>"<a class=x>"</script>` +
             `<p title="1 > 2">c &amp; d</p><div><i>e</i></div><ul><li>f</li><li>g</li></ul></body>`;
           const letters = new ReadableStream({ start(to) { for (const letter of page) to.enqueue(letter); to.close(); } });
           const received = []; const html = { html: true };
           const changed = new HTMLRewriter()
             .on("a.x[href]", { element: (link) => { link.setAttribute("href", link.getAttribute("href").replace("old", "new")).after("<&>"); } })
             .on("head", { async element(head) { await null; head.append("<meta>", html).onEndTag((end) => { end.after("\n"); }); } })
             .on("p", { element: (one) => { one.tagName = "h1"; }, text: (text) => { received.push(text.text); } })
             .on("body > div", { element: (one) => { one.setInnerContent("h"); } })
             .on("li:nth-child(2)", { element: (one) => { one.remove(); } })
             .onDocument({ end: (end) => { end.append("<!-- end -->", html); } })
             .transform(new Response(letters.pipeThrough(new TextEncoderStream())));
           return [await changed.text(), received.join("")].join();"#,
        "<!doctype html><head><title>a</title><meta></head>\n<body><a class=\"x y\" href=\"/new\">b</a>&lt;&amp;&gt;<script>\"<a class=x>\"</script>\
         <h1 title=\"1 > 2\">c &amp; d</h1><div>h</div><ul><li>f</li></ul></body><!-- end -->,c &amp; d",
    ),
    (
        r#"const failing = new HTMLRewriter().on("b", { element() { throw new RangeError("so"); } }).transform(new Response("<b>"));
           const words = async (wrong) => { try { await wrong(); return "nothing"; } catch (error) { return error.name; } };
           return [await words(() => failing.text()), await words(() => new HTMLRewriter().on("a:hover", {}))];"#,
        r#"["RangeError","TypeError"]"#,
    ),
    (
        r#"return [request.cf, new Request("http://b/", request).cf.country, request.headers.get("cf-connecting-ip"), request.redirect];"#,
        r#"[{"country":"DE","city":"Köln"},"DE","192.0.2.7","manual"]"#,
    ),
];

type Lines = Arc<Mutex<Vec<String>>>;

fn settings(limits: Limits) -> (Settings, Lines) {
    let lines = Lines::default();
    let log = lines.clone();
    let settings = Settings {
        limits,
        egress_policy: EgressPolicy { allow_loopback: false },
        variables: [("NAME".to_owned(), "value".to_owned())].into(),
        store: None,
        database: None,
        bindings: Default::default(),
        log: Arc::new(move |_, message| log.lock().push(message.to_owned())),
    };
    (settings, lines)
}

fn program(modules: &[(&str, &str)]) -> Arc<Program> {
    let own = modules.iter().map(|(name, source)| (name.to_string(), source.to_string()));
    Arc::new(Program { main: modules[0].0.to_owned(), modules: own.collect(), map: None })
}

/// Starts an app with `body` as the body of its `fetch` handler.
async fn start_app(body: &str, limits: Limits) -> (Engine, Lines) {
    let (settings, lines) = settings(limits);
    let source = format!("export default {{ async fetch(request, env, ctx) {{\n{body}\n}} }};");
    (Engine::start(program(&[("main.js", &source)]), settings).await.unwrap(), lines)
}

fn request(path: &str) -> AppRequest {
    let headers = ["x", "y", "cf-ipcountry", "DE", "cf-ipcity", "K\u{c3}\u{b6}ln", "x-forwarded-for", "192.0.2.7"];
    let headers = headers.map(str::to_owned).into();
    AppRequest { method: "POST".into(), url: format!("http://app{path}"), headers, body: b"body".into() }
}

async fn read_body(mut response: AppResponse) -> Result<Vec<u8>, Fault> {
    let mut bytes = match &mut response.content {
        ResponseBody::Full(bytes) => std::mem::take(bytes),
        ResponseBody::Stream(_) | ResponseBody::Socket(_) => vec![],
    };
    if let ResponseBody::Stream(chunks) = &mut response.content {
        while let Some(chunk) = std::future::poll_fn(|context| chunks.poll_next(context)).await {
            bytes.extend(chunk?);
        }
    }
    Ok(bytes)
}

/// Fetches `path` and returns the response body.
async fn fetch_text(engine: &Engine, path: &str) -> Result<String, Fault> {
    let response = engine.fetch(request(path)).await?;
    Ok(String::from_utf8(read_body(response).await?).unwrap())
}

async fn start_error(modules: &[(&str, &str)]) -> String {
    Engine::start(program(modules), settings(Limits::default()).0).await.unwrap_err().to_string()
}

#[tokio::test]
async fn web_apis_match_other_runtimes() {
    check_scripts(&SCRIPTS).await;
}

/// Runs the scripts in one app and checks their responses.
async fn check_scripts(scripts: &[(&str, &str)]) {
    let all: String =
        scripts.iter().map(|(body, _)| format!("async (request, env, ctx) => {{\n{body}\n}},\n")).collect();
    let source = format!(
        r#"const programs = [{all}];
        export default {{ async fetch(request, env, ctx) {{
          const value = await programs[Number(new URL(request.url).pathname.slice(1))](request, env, ctx);
          return new Response(typeof value === "string" ? value : JSON.stringify(value));
        }} }};"#
    );
    let data = r#"import data from "./data.json"; import text from "./text.txt"; import page from "./page.html";
                  export { data, text, page };"#;
    let modules = [
        ("main.js", source.as_str()),
        ("data.js", data),
        ("data.json", r#"{"a": 1}"#),
        ("text.txt", "words\n"),
        ("page.html", "<p>"),
    ];
    let (settings, lines) = settings(Limits::default());
    let engine = Engine::start(program(&modules), settings).await.unwrap();
    for (at, (body, expected)) in scripts.iter().enumerate() {
        let response = fetch_text(&engine, &format!("/{at}")).await;
        assert_eq!(response.as_deref(), Ok(*expected), "{body}");
    }
    assert_eq!(*lines.lock(), [""; 0]);
}

#[tokio::test]
async fn extending_object_prototype_does_not_break_the_library() {
    let source = "Object.prototype.clone = () => 1;
        export default { fetch: () => new Response(`${structuredClone([7])}`) };";
    let engine = Engine::start(program(&[("main.js", source)]), settings(Limits::default()).0).await.unwrap();
    assert_eq!(fetch_text(&engine, "/").await.as_deref(), Ok("7"));
}

#[tokio::test]
async fn errors_report_file_line_and_column() {
    let message = start_error(&[("main.js", "export default {\n  fetch( {\n};")]).await;
    assert!(message.starts_with("main.js:") && message.contains("SyntaxError"), "{message}");
    let message = start_error(&[("main.ts", "import './lib.ts';"), ("lib.ts", "\nconst a: = 1;")]).await;
    assert!(message.contains("lib.ts:2:"), "{message}");
    let message = start_error(&[("main.js", "import fs from 'node:fs';")]).await;
    assert!(message.starts_with("main.js imports \"node:fs\"") && message.contains("import .json"), "{message}");
    let message = start_error(&[("main.js", "\nprocess.exit();")]).await;
    assert!(message.starts_with("main.js:2:") && message.contains("the env argument"), "{message}");
    let message = start_error(&[("main.js", "export const fetch = 1;")]).await;
    assert!(message.contains("no default export"), "{message}");
    let message = start_error(&[("main.js", "await new Promise(() => {});")]).await;
    assert!(message.contains("top-level await"), "{message}");
    // The third line of this bundle comes from the first one of src/a.ts.
    let map = r#"{"version":3,"sources":["./src/a.ts"],"names":[],"mappings":";;AAAA"}"#;
    let modules = [("bundle.js".to_owned(), "\n\nnothing.here();".to_owned())].into();
    let bundle = Program { main: "bundle.js".to_owned(), modules, map: Some(map.to_owned()) };
    let message = Engine::start(Arc::new(bundle), settings(Limits::default()).0).await.unwrap_err().to_string();
    assert!(message.starts_with("src/a.ts:1:1: ReferenceError") && !message.contains("bundle.js"), "{message}");

    let source = "type Name = string;\nexport default {\n  async fetch(request: Request): Promise<Response> {\n    throw new TypeError(\"no\");\n  },\n};";
    let (settings, lines) = settings(Limits::default());
    let engine = Engine::start(program(&[("src/main.ts", source)]), settings).await.unwrap();
    let fault = engine.fetch(request("/")).await.unwrap_err().to_string();
    assert!(fault.starts_with("src/main.ts:4:") && fault.contains("TypeError: no"), "{fault}");
    assert_eq!(*lines.lock(), [fault]);
}

#[tokio::test]
async fn endless_request_does_not_affect_other_requests() {
    let body = "const { pathname } = new URL(request.url);
                if (pathname === '/loop') for (;;) {}
                if (pathname === '/jobs') for (;;) await null;
                if (pathname === '/expression') /^(a+)+$/.test('a'.repeat(40) + 'b');
                if (pathname === '/wait') await new Promise(() => {});
                if (pathname === '/timer') await new Promise(() => setInterval(() => {}, 10));
                return new Response('well');";
    let limits =
        Limits { cpu: Duration::from_millis(100), wall_time: fabric::testing::deadline(), ..Limits::default() };
    let (engine, _) = start_app(body, limits).await;
    for path in ["/loop", "/jobs", "/expression"] {
        let (bad, good) = tokio::join!(engine.fetch(request(path)), fetch_text(&engine, "/"));
        assert!(matches!(bad, Err(Fault::Cpu { .. })), "{path}: {bad:?}");
        assert_eq!(good.as_deref(), Ok("well"), "{path}");
    }
    let fault = engine.fetch(request("/loop")).await.unwrap_err().to_string();
    assert!(fault.starts_with("main.js:3:"), "{fault}");
    let fault = engine.fetch(request("/wait")).await.unwrap_err();
    assert!(matches!(&fault, Fault::App(message) if message.ends_with("a promise that will never settle")), "{fault}");
    assert!(!engine.needs_restart());
    engine.close().await;

    // Test the wall-clock limit in a separate engine. On a loaded host it could otherwise expire before the CPU limit
    // above.
    let wall_limit = fabric::testing::scaled(Duration::from_secs(2));
    let (engine, _) = start_app(body, Limits { wall_time: wall_limit, ..Limits::default() }).await;
    assert!(matches!(engine.fetch(request("/timer")).await, Err(Fault::Timeout { why: "", .. })));
    assert!(!engine.needs_restart());
    engine.close().await;
}

/// 32 MiB of memory, and enough time that no other limit is reached first.
fn memory_limit_only() -> Limits {
    let time = fabric::testing::deadline();
    Limits { memory_bytes: 32 << 20, cpu: time, wall_time: time, ..Limits::default() }
}

#[tokio::test]
async fn memory_is_bounded() {
    let body = "if (new URL(request.url).pathname === '/') return new Response('well');
                const all = []; for (;;) all.push(new Array(1000).fill(0));";
    let (engine, lines) = start_app(body, memory_limit_only()).await;
    let fault = engine.fetch(request("/all")).await.unwrap_err();
    assert!(matches!(fault, Fault::Memory { limit: 32, .. }), "{fault:?}");
    assert_eq!(fetch_text(&engine, "/").await.as_deref(), Ok("well"));
    assert!(lines.lock()[0].contains("memory limit of 32 MiB"));
}

#[tokio::test]
async fn thrown_null_is_not_reported_as_out_of_memory() {
    let body = "const { pathname } = new URL(request.url);
                if (pathname === '/null') throw null;
                if (pathname === '/undefined') throw undefined;
                let all = null; for (;;) all = { all };";
    let (engine, _) = start_app(body, memory_limit_only()).await;
    assert_eq!(fetch_text(&engine, "/null").await, Err(Fault::App("thrown: null".into())));
    assert_eq!(fetch_text(&engine, "/undefined").await, Err(Fault::App("thrown: undefined".into())));
    // Small objects leave no memory for an error, so the engine throws null.
    let fault = fetch_text(&engine, "/all").await.unwrap_err();
    assert!(matches!(fault, Fault::Memory { limit: 32, .. }), "{fault:?}");
}

#[tokio::test]
async fn response_is_streamed_and_wait_until_runs_afterwards() {
    let body = "const later = async () => { await new Promise((done) => setTimeout(done, 5)); console.log('later', { a: [1] }); };
                ctx.waitUntil(later());
                Promise.reject(new Error('lost'));
                const stream = new ReadableStream({
                  async pull(to) {
                    this.count = (this.count ?? 0) + 1;
                    if (this.count > 3) to.close(); else to.enqueue(new TextEncoder().encode(`${this.count};`));
                  },
                });
                return new Response(stream, { headers: { 'x-kind': 'stream' } });";
    let (engine, lines) = start_app(body, Limits::default()).await;
    let response = engine.fetch(request("/")).await.unwrap();
    assert_eq!((response.status, response.headers.clone()), (200, vec!["x-kind".to_owned(), "stream".to_owned()]));
    assert!(matches!(response.content, ResponseBody::Stream(_)));
    drop(response);
    assert_eq!(fetch_text(&engine, "/").await.as_deref(), Ok("1;2;3;"));
    engine.close().await;
    let lines = lines.lock();
    assert_eq!(lines.iter().filter(|line| *line == "later { a: [ 1 ] }").count(), 2, "{lines:?}");
    assert!(lines.iter().any(|line| line.starts_with("main.js:") && line.contains("Error: lost")), "{lines:?}");
}

#[tokio::test]
async fn cron_trigger_calls_the_scheduled_handler() {
    let source =
        "export default { scheduled(event, env) { console.log(event.cron, event.scheduledTime, env.NAME); } };";
    let (settings, lines) = settings(Limits::default());
    let engine = Engine::start(program(&[("main.js", source)]), settings).await.unwrap();
    assert_eq!(engine.scheduled("* * * * *".into(), 1_000).await, Ok(()));
    assert!(engine.fetch(request("/")).await.unwrap_err().to_string().contains("has no fetch() handler"));
    assert_eq!(lines.lock()[0], "* * * * * 1000 value");
}

#[tokio::test]
async fn database_behaves_like_d1() {
    let body = r#"
        if (new URL(request.url).pathname === "/wrong") await env.DB.prepare("SELEC 1").run();
        await env.DB.exec("CREATE TABLE users (name TEXT UNIQUE, age INTEGER, face BLOB)");
        const add = env.DB.prepare("INSERT INTO users VALUES (?, ?, ?)");
        const [one] = await env.DB.batch([add.bind("Ada", 36, new Uint8Array([1, 2])), add.bind("Bob", null, [])]);
        const old = env.DB.prepare("SELECT * FROM users WHERE age > ?1").bind(30);
        const failed = await add.bind("Ada", 1, null).run().catch((error) => error.message);
        return Response.json([one.meta.changes, await old.first(), await old.first("name"), await old.raw(), failed]);"#;
    let folder = tempfile::tempdir().unwrap();
    let (settings, _) = settings(Limits::default());
    let settings = Settings { database: Some(Database::open(folder.path().join("app.sqlite")).unwrap()), ..settings };
    let source = format!("export default {{ async fetch(request, env) {{{body}}} }};");
    let engine = Engine::start(program(&[("main.js", &source)]), settings).await.unwrap();
    let expected = r#"[1,{"name":"Ada","age":36,"face":[1,2]},"Ada",[["Ada",36,[1,2]]],"D1_ERROR: UNIQUE constraint failed: users.name: SQLITE_CONSTRAINT"]"#;
    assert_eq!(fetch_text(&engine, "/").await.as_deref(), Ok(expected));
    let fault = fetch_text(&engine, "/wrong").await.unwrap_err().to_string();
    assert!(fault.starts_with("main.js:2:") && fault.contains("D1_ERROR: near \"SELEC\""), "{fault}");
}

#[tokio::test]
async fn manifest_adds_variables_and_databases() {
    let manifest = r#"{ "vars": { "NAME": "overridden", "LIST": [1, { "a": null }] },
        "bindings": { "LOGS": { "type": "d1", "migrations": [], "migrations_table": "" } } }"#;
    let (manifest, folder) = (serde_json::from_str(manifest).unwrap(), tempfile::tempdir().unwrap());
    let databases = crate::database::Databases::open(folder.path(), &manifest).unwrap();
    let bindings = Bindings { databases, ..Bindings::without_data(&manifest) };
    let source = r#"export default { async fetch(request, env) {
        await env.LOGS.exec("CREATE TABLE t (a)");
        const tables = (db) => db.prepare("SELECT name FROM sqlite_schema").raw();
        return Response.json([env.NAME, env.LIST, await tables(env.LOGS), await tables(env.DB)]);
    } };"#;
    let settings = Settings { bindings, ..settings(Limits::default()).0 };
    let engine = Engine::start(program(&[("main.js", source)]), settings).await.unwrap();
    assert_eq!(fetch_text(&engine, "/").await.as_deref(), Ok(r#"["value",[1,{"a":null}],[["t"]],[]]"#));
}

#[tokio::test]
async fn addresses_from_the_client_are_replaced() {
    let body = r#"const names = ["cf-connecting-ip", "true-client-ip", "cf-connecting-ipv6"];
                  return Response.json(names.map((name) => request.headers.get(name)));"#;
    let (engine, _) = start_app(body, Limits::default()).await;
    let mut forged = request("/");
    for name in ["cf-connecting-ip", "true-client-ip", "cf-connecting-ipv6"] {
        forged.headers.extend([name, "192.0.2.9"].map(str::to_owned));
    }
    let body = read_body(engine.fetch(forged).await.unwrap()).await.unwrap();
    assert_eq!(String::from_utf8(body).unwrap(), r#"["192.0.2.7","192.0.2.7",null]"#);
}

#[test]
fn app_that_follows_miniflare_has_only_declared_bindings() {
    for (follows_miniflare, expected) in [(false, r#"[["CACHE","KV"],["DB"]]"#), (true, r#"[["CACHE"],[]]"#)] {
        let manifest = serde_json::json!({
            "bindings": { "CACHE": { "type": "kv" } },
            "follows_miniflare": follows_miniflare,
        });
        let (manifest, folder) = (serde_json::from_value(manifest).unwrap(), tempfile::tempdir().unwrap());
        let databases = crate::database::Databases::open(folder.path(), &manifest).unwrap();
        let bindings = Bindings { databases, ..Bindings::without_data(&manifest) };
        let store = Some(folder.path().join("kv.sock"));
        let settings = Settings { bindings, store, database: None, ..settings(Limits::default()).0 };
        let env: serde_json::Value = serde_json::from_str(&settings.environment_json()).unwrap();
        assert_eq!(serde_json::json!([env["namespaces"], env["databases"]]).to_string(), expected);
    }
}

/// Serves one request on the test's listener and returns the request text.
async fn serve_once(listener: &tokio::net::TcpListener, response: &[u8]) -> String {
    let (mut stream, _) = listener.accept().await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\nbody") {
        head.push(stream.read_u8().await.unwrap());
    }
    stream.write_all(response).await.unwrap();
    String::from_utf8(head).unwrap()
}

#[tokio::test]
async fn fetch_reaches_loopback_only_when_allowed() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    let body = format!(
        "const asked = await fetch('http://{address}/x?y', {{ method: 'PUT', body: 'body', headers: {{ accept: 'a' }} }});
         return Response.json([asked.status, asked.headers.get('x-a'), await asked.text(), asked.url]);"
    );
    let (engine, _) = start_app(&body, Limits::default()).await;
    let fault = engine.fetch(request("/")).await.unwrap_err().to_string();
    assert!(fault.contains("access to 127.0.0.1 is blocked"), "{fault}");
    assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock, "no connection was made");

    let (settings, _) = settings(Limits { subrequests: 1, ..Limits::default() });
    let settings = Settings { egress_policy: EgressPolicy { allow_loopback: true }, ..settings };
    let source = format!("export default {{ async fetch() {{ {body} }} }};");
    let engine = Engine::start(program(&[("main.js", &source)]), settings).await.unwrap();
    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
    let served = serve_once(&listener, b"HTTP/1.1 201 Created\r\nX-A: b\r\nContent-Length: 2\r\n\r\nhi");
    let (response, head) = tokio::join!(fetch_text(&engine, "/"), served);
    assert_eq!(response.unwrap(), format!(r#"[201,"b","hi","http://{address}/x?y"]"#));
    assert!(head.starts_with("PUT /x?y HTTP/1.1\r\n") && head.to_lowercase().contains("accept: a\r\n"), "{head}");
}

#[tokio::test]
async fn fetch_of_own_url_is_forwarded_to_the_origin() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let origin = format!("http://{}", listener.local_addr().unwrap());
    let source = "export default { async fetch(request) {
        const answer = await fetch(request);
        return request.url.endsWith('/read') ? new Response(await answer.text(), answer) : answer;
    } };";
    let (settings, _) = settings(Limits::default());
    let variables = [("ORIGIN".to_owned(), origin.clone())].into();
    let settings = Settings { egress_policy: EgressPolicy { allow_loopback: true }, variables, ..settings };
    let engine = Engine::start(program(&[("main.js", source)]), settings).await.unwrap();
    let gzip_request =
        |path| AppRequest { headers: ["accept-encoding", "br, gzip"].map(str::to_owned).into(), ..request(path) };
    // The string "words", gzip-compressed.
    let gzipped = [31, 139, 8, 0, 0, 0, 0, 0, 2, 3, 43, 207, 47, 74, 41, 6, 0, 140, 30, 125, 113, 5, 0, 0, 0];
    let head =
        format!("HTTP/1.0 200 OK\r\nContent-Type: a/b\r\nLocation: {origin}/a\r\nContent-Encoding: gzip\r\n\r\n");
    let served = [head.as_bytes(), &gzipped].concat();

    let (response, head) = tokio::join!(engine.fetch(gzip_request("/read")), serve_once(&listener, &served));
    assert!(head.starts_with("POST /read HTTP/1.1\r\n") && head.contains("accept-encoding: gzip\r\n"), "{head}");
    let response = response.unwrap();
    assert_eq!(response.headers.join(" "), "content-type a/b location http://app/a");
    assert!(matches!(response.content, ResponseBody::Full(message) if message == b"words"));

    let (response, _) = tokio::join!(engine.fetch(gzip_request("/pass")), serve_once(&listener, &served));
    let mut response = response.unwrap();
    assert_eq!(response.headers.join(" "), "content-type a/b location http://app/a content-encoding gzip");
    let chunk = match &mut response.content {
        ResponseBody::Stream(chunks) => std::future::poll_fn(|context| chunks.poll_next(context)).await,
        _ => None,
    };
    assert_eq!(chunk, Some(Ok(gzipped.to_vec())));
}

#[tokio::test]
async fn fetch_loop_is_detected() {
    let (engine, _) = start_app("return fetch(request);", Limits::default()).await;
    let headers = ["cdn-loop".to_owned(), ["smartnode"; 8].join(", ")].into();
    let fault = engine.fetch(AppRequest { headers, ..request("/") }).await.unwrap_err().to_string();
    assert!(fault.contains("set the origin server, for example -e ORIGIN="), "{fault}");
}

#[tokio::test]
async fn subrequest_limit_is_enforced() {
    let limits = Limits { subrequests: 0, ..Limits::default() };
    let (engine, _) = start_app("return fetch('http://example.invalid/');", limits).await;
    assert!(engine.fetch(request("/")).await.unwrap_err().to_string().contains("limit of 0 fetch calls"));
}
