//! Regression tests: scripts that gave a wrong result in earlier versions, some silently. workerd responds identically
//! where it has the API.

use super::*;

const SCRIPTS: [(&str, &str); 13] = [
    (r#"if (1) /^#/.test("x"); return (1234).toLocaleString("en-US");"#, "1,234"),
    (
        r#"const date = new Date(Date.UTC(2024, 1, 29, 13, 14, 15)); const money = { style: "currency", currency: "USD" };
           return [new Date(0).toLocaleDateString(undefined, { year: "numeric" }), date.toLocaleString("de-DE", { timeZone: "Europe/Berlin" }),
                   (12.5).toLocaleString("en-US", money), ["ä", "a", "z", "Z"].sort((a, b) => a.localeCompare(b)).join(" ")];"#,
        r#"["1970","29.2.2024, 14:14:15","$12.50","a ä z Z"]"#,
    ),
    (
        r#"const date = new Date(Date.UTC(2024, 6, 4, 22, 5)); const plain = (text) => text.replace(/\s/g, " ");
           const show = (locale, options) => plain(new Intl.DateTimeFormat(locale, { timeZone: "America/New_York", ...options }).format(date));
           return [show("en-US", { dateStyle: "full", timeStyle: "short" }), show("en-GB", { dateStyle: "medium" }), show("fr", { month: "long", day: "numeric" }),
                   show("es", { weekday: "short", hour: "numeric", minute: "2-digit" }), show("ja-JP"), show("zh", { dateStyle: "long" }), show("pt", { month: "short", year: "numeric" }),
                   show("en-US", { hour: "numeric", timeZoneName: "short" }), show("it", { hour: "2-digit", minute: "2-digit", timeZoneName: "short" }), show("sv-SE")];"#,
        r#"["Thursday, July 4, 2024 at 6:05 PM","4 Jul 2024","4 juillet","jue, 18:05","2024/7/4","2024年7月4日","jul. de 2024","6 PM EDT","18:05 GMT-4","2024-07-04"]"#,
    ),
    (
        r#"const plain = (text) => text.replace(/\s/g, " "); const show = (locale, value, options) => plain(new Intl.NumberFormat(locale, options).format(value));
           const euro = { style: "currency", currency: "EUR" };
           return [show("de", -1234.5, euro), show("nl", -1234.5, euro), show("en-IN", 1234567.891), show("es", 1234.5), show("fr", 0.256, { style: "percent" }),
                   show("ja", 1234.5, { style: "currency", currency: "JPY" }), show("en", 1.005, { maximumFractionDigits: 2 }), show("en", 123456, { maximumSignificantDigits: 2 }),
                   new Intl.PluralRules("en", { type: "ordinal" }).select(22), new Intl.PluralRules("pl").select(3)];"#,
        r#"["-1.234,50 €","€ -1.234,50","12,34,567.891","1234,5","26 %","￥1,235","1.01","120,000","two","few"]"#,
    ),
    (
        r#"const sorted = (words, ...how) => words.sort((a, b) => a.localeCompare(b, ...how)).join(" ");
           return [sorted(["file10", "file9", "File1"], "en", { numeric: true }), sorted(["z", "ö", "a"], "sv"), sorted(["zeta", "ñu", "nz"], "es"),
                   "Résumé".localeCompare("resume", "en", { sensitivity: "base" }), sorted(["Zoë", "zoe", "Zoé"], "de")];"#,
        r#"["File1 file9 file10","a z ö","nz ñu zeta",0,"zoe Zoé Zoë"]"#,
    ),
    (
        r#"const words = (wrong) => { try { return wrong(); } catch (error) { return error.message.split(/[:;]| \(/)[0]; } };
           return [words(() => (1).toLocaleString("xx")), words(() => new Date(0).toLocaleString("en", { timeZone: "Europe/Nowhere" })), words(() => "漢".localeCompare("字", "zh")),
                   words(() => (5).toLocaleString("en", { style: "unit", unit: "liter" })), words(() => new Date(0).toLocaleString("en", { calendar: "hebrew" }))];"#,
        r#"["the embedded engine does not support locale \"xx\"","Invalid time zone specified","the embedded engine does not support collation of \"漢\" for zh","the embedded engine does not support style \"unit\"","the embedded engine does not support calendar \"hebrew\""]"#,
    ),
    (
        r#"const words = async (wrong) => { try { return await wrong(); } catch (error) { return error.name; } }; const made = () => new Response("hello");
           const reader = made().body.getReader({ mode: "byob" }); const { value } = await reader.read(new Uint8Array(9));
           const [locked, cancelled, read] = [made(), made(), made()]; locked.body.getReader(); await cancelled.body.cancel(); await read.text();
           const asked = new Request(new Request("http://a/", { method: "POST", body: "x" }), { headers: { c: "d" } });
           return [new TextDecoder().decode(value), (await reader.read(new Uint8Array(9))).done, locked.bodyUsed, await words(() => cancelled.text()),
                   await words(() => read.body.getReader()), [...asked.headers], Response.error().status];"#,
        r#"["hello",true,false,"TypeError","TypeError",[["c","d"]],0]"#,
    ),
    (
        r#"const words = (wrong) => { try { wrong(); return "nothing"; } catch (error) { return error.name; } };
           return [words(() => new Request("http://a/", { method: "connect" })), words(() => new Headers(null)), words(() => new Blob([], 5)),
                   new URL("///x/y", "http://a/").href, new URL("http://a/b^c").pathname];"#,
        r#"["TypeError","TypeError","TypeError","http://x/y","/b%5Ec"]"#,
    ),
    (
        r#"const words = async (wrong) => { try { await wrong(); return "nothing"; } catch (error) { return error.name; } }; const { subtle } = crypto;
           const hmac = { name: "HMAC", hash: "SHA-256" }; const ed = await subtle.generateKey({ name: "Ed25519" }, true, ["sign", "verify"]);
           return [await words(() => subtle.importKey("jwk", { kty: "oct", k: "AAAA", alg: "HS512" }, hmac, true, ["sign"])),
                   await words(() => subtle.generateKey({ name: "AES-GCM", length: 256 }, true, [])), await words(() => subtle.importKey("raw", new Uint8Array(16), "AES-GCM", true, ["sign"])),
                   await words(() => subtle.importKey("pkcs8", new Uint8Array(99), { name: "ECDSA", namedCurve: "P-256" }, true, ["sign"])), (await subtle.exportKey("pkcs8", ed.privateKey)).byteLength];"#,
        r#"["DataError","SyntaxError","SyntaxError","DataError",48]"#,
    ),
    (
        r#"const { createHash, createHmac, pbkdf2Sync, scrypt, timingSafeEqual } = await import("node:crypto"); const { promisify } = await import("node:util");
           const key = await promisify(scrypt)("password", "NaCl", 64, { N: 1024, r: 8, p: 16 });
           return [key.toString("hex").slice(0, 16), createHash("md5").update("a").update("bc").digest("hex"), createHmac("sha1", "key").update("").digest("base64"),
                   pbkdf2Sync("password", "salt", 1, 20, "sha1").toString("hex"), timingSafeEqual(Buffer.from("a"), Buffer.from("a"))];"#,
        r#"["fdbabe1c9d347200","900150983cd24fb0d6963f7d28e17f72","9Cuw7rAY671Fl65yE3EexgdghD8=","0c60c80f961f0e71f3a9b524af6012062fe037a6",true]"#,
    ),
    (
        r#"const { EventEmitter, once } = await import("node:events"); const emitter = new EventEmitter(); const received = [];
           emitter.on("a", (...all) => received.push(all)).once("a", () => received.push("once")); emitter.emit("a", 1, 2); emitter.emit("a", 3);
           setTimeout(() => emitter.emit("b", 4), 1); const { Buffer: Own } = await import("node:buffer");
           return [received, await once(emitter, "b"), emitter.listenerCount("a"), Own === Buffer, Object.prototype.toString.call(Buffer.alloc(1))];"#,
        r#"[[[1,2],"once",[3]],[4],1,true,"[object Uint8Array]"]"#,
    ),
    (
        r#"const text = "x".repeat(1e5); const heading = /^#/; let found = 0; for (let at = 0; at < 3000; at += 1) found += Number(heading.test(text));
           const all = /^x|^y/g; const first = all.exec(text); const [lastIndex, second] = [all.lastIndex, all.exec(text)];
           return [found, first[0], lastIndex, second, text.replace(/^x+/, "y"), text.slice(0, 300).split(/^x/).length, text.match(/(?<all>^x{3})/).groups.all];"#,
        r#"[0,"x",1,null,"y",2,"xxx"]"#,
    ),
    (
        r#"const soon = Math.abs(performance.timeOrigin + performance.now() - Date.now()) < 1000; const weak = new WeakRef({});
           return [soon, typeof weak.deref(), typeof new WeakRef({}).deref()];"#,
        r#"[true,"object","object"]"#,
    ),
];

#[tokio::test]
async fn web_apis_conform_to_standards() {
    check_scripts(&SCRIPTS).await;
}

/// Returns the `content-encoding` header and the decompressed body.
async fn fetch_decoded(engine: &Engine, path: &str) -> (Option<String>, String) {
    let response = engine.fetch(request(path)).await.unwrap();
    let at = response.headers.iter().position(|name| name == "content-encoding");
    let coding = at.and_then(|at| response.headers.get(at + 1).cloned());
    let mut bytes = read_body(response).await.unwrap();
    if coding.is_some() {
        let mut coder = compress::new_coder("gzip", true).unwrap();
        bytes = [coder.step(Some(&bytes)).unwrap(), coder.step(None).unwrap()].concat();
    }
    (coding, String::from_utf8(bytes).unwrap())
}

#[tokio::test]
async fn response_body_matches_its_content_encoding() {
    let body = r#"const { pathname } = new URL(request.url); const headers = { "content-encoding": "gzip" };
        if (pathname === "/text") return new Response("hello", { headers });
        if (pathname === "/stream") return new Response(new Response("hello").body, { headers });
        if (pathname === "/brotli") return new Response("hello", { headers: { "content-encoding": "br" } });
        if (pathname === "/error") return Response.error();
        const packed = new Response("hello").body.pipeThrough(new CompressionStream("gzip"));
        return new Response(packed, { headers, encodeBody: pathname === "/manual" ? "manual" : "automatic" });"#;
    let (engine, _) = start_app(body, Limits::default()).await;
    for path in ["/text", "/stream", "/done", "/manual"] {
        assert_eq!(fetch_decoded(&engine, path).await, (Some("gzip".to_owned()), "hello".to_owned()), "{path}");
    }
    assert_eq!(fetch_decoded(&engine, "/brotli").await, (None, "hello".to_owned()));
    assert!(matches!(engine.fetch(request("/error")).await, Err(Fault::App(_))));
}

#[tokio::test]
async fn request_fails_only_if_its_promise_is_unreachable() {
    let body = "const { pathname } = new URL(request.url);
        if (pathname === '/free') { globalThis.held('freed'); return new Response('done'); }
        const cycle = {}; const waited = new Promise((held) => { Object.assign(pathname === '/held' ? globalThis : cycle, { held }); });
        cycle.waited = waited; return new Response(await waited);";
    let (engine, _) = start_app(body, Limits::default()).await;
    let fault = fetch_text(&engine, "/lost").await.unwrap_err();
    assert_eq!(fault, Fault::App("the handler is waiting for a promise that will never settle".to_owned()));
    let free = async {
        // Once this request fails, the engine has checked for unreachable promises.
        fetch_text(&engine, "/lost").await.unwrap_err();
        fetch_text(&engine, "/free").await
    };
    let (held, freed) = tokio::join!(fetch_text(&engine, "/held"), free);
    assert_eq!((held.as_deref(), freed.as_deref()), (Ok("freed"), Ok("done")));
}

#[tokio::test]
async fn async_local_storage_survives_awaits() {
    // Uses `then`, which is what the bundler compiles `await` to.
    let source = "import { AsyncLocalStorage } from 'node:async_hooks';
        const storage = new AsyncLocalStorage();
        const wait = () => new Promise((done) => setTimeout(done, 2));
        export default { fetch(request) {
          const { pathname } = new URL(request.url);
          if (pathname === '/loop') storage.run(pathname, () => { for (;;) {} });
          if (pathname === '/none') return new Response(String(storage.getStore()));
          return storage.run(pathname, () => wait().then(wait).then(() => new Response(storage.getStore())));
        } };";
    let modules = [("main.js".to_owned(), source.to_owned())].into();
    let bundle = Program { main: "main.js".to_owned(), modules, map: Some("{}".to_owned()) };
    let (settings, _) = settings(Limits { cpu: Duration::from_millis(100), ..Limits::default() });
    let engine = Engine::start(Arc::new(bundle), settings).await.unwrap();
    let (one, two) = tokio::join!(fetch_text(&engine, "/one"), fetch_text(&engine, "/two"));
    assert_eq!((one.as_deref(), two.as_deref()), (Ok("/one"), Ok("/two")));
    assert!(matches!(engine.fetch(request("/loop")).await, Err(Fault::Cpu { .. })));
    assert_eq!(fetch_text(&engine, "/none").await.as_deref(), Ok("undefined"), "an interrupted request leaves nothing");

    let message = start_error(&[("main.js", source)]).await;
    assert!(message.contains("npm install --save-dev esbuild"), "{message}");
}

#[tokio::test]
async fn missing_intl_classes_are_undefined_and_named_in_errors() {
    let body = r#"const name = new URL(request.url).pathname.slice(1);
        if (name in Intl || Intl[name] !== undefined) return new Response("defined");
        if (name === "Segmenter") request.none();
        if (name === "Locale") Intl.Locale.supportedLocalesOf("en");
        return new Intl[name]("en");"#;
    let (engine, _) = start_app(body, Limits::default()).await;
    for name in ["DisplayNames", "DurationFormat", "ListFormat", "Locale", "RelativeTimeFormat", "Segmenter"] {
        let message = fetch_text(&engine, &format!("/{name}")).await.unwrap_err().to_string();
        assert_eq!(message.contains(&format!("does not support Intl.{name}")), name != "Segmenter", "{message}");
    }
}
