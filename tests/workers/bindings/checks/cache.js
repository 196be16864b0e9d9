import assert from "node:assert/strict";

const uniqueUrl = () => `https://cache.example.org/${crypto.randomUUID()}`;

const FRESH = { "cache-control": "max-age=60" };

/** Stores "0123456789" with the given headers under a new URL, and returns the URL. */
async function store(headers, status = 200) {
  const url = uniqueUrl();
  await caches.default.put(url, new Response("0123456789", { status, headers }));
  return url;
}

const match = (url, headers) => caches.default.match(new Request(url, { headers }));

export async function storesAndDeletes() {
  const url = await store({ ...FRESH, "x-kind": "digits" }, 203);
  const response = await match(url);
  assert.deepEqual([response.status, response.headers.get("x-kind")], [203, "digits"]);
  assert.equal(response.headers.get("cf-cache-status"), "HIT");
  assert.equal(await response.text(), "0123456789");
  assert.equal(await match(`${url}?other`), undefined);
  assert.equal(await caches.default.delete(url), true);
  assert.equal(await caches.default.delete(url), false);
  assert.equal(await match(url), undefined);
}

export async function separatesNamespaces() {
  const [named, url] = [await caches.open("named ü"), uniqueUrl()];
  await named.put(url, new Response("named", { headers: FRESH }));
  assert.equal(await (await named.match(url)).text(), "named");
  assert.equal(await match(url), undefined);
  assert.equal(await (await caches.open("other")).match(url), undefined);
}

export async function skipsUncacheableResponses() {
  for (const headers of [
    { "cache-control": "no-store" },
    { "cache-control": "private, max-age=60" },
    { "cache-control": "max-age=0" },
    { expires: new Date(0).toUTCString() },
    { ...FRESH, "set-cookie": "session=1" },
  ]) {
    assert.equal(await match(await store(headers)), undefined, JSON.stringify(headers));
  }
  const response = await match(await store({ "set-cookie": "session=1", "cache-control": "max-age=60, private=Set-Cookie" }));
  assert.deepEqual([response.headers.has("set-cookie"), await response.text()], [false, "0123456789"]);
}

export async function honoursConditionsAndRanges() {
  const modified = new Date(1e12).toUTCString();
  const url = await store({ ...FRESH, etag: '"v1"', "last-modified": modified });
  assert.equal((await match(url, { "if-none-match": 'W/"v1"' })).status, 304);
  assert.equal((await match(url, { "if-modified-since": modified })).status, 304);
  assert.equal(await (await match(url, { "if-none-match": '"v0"' })).text(), "0123456789");
  const part = await match(url, { range: "bytes=2-4" });
  assert.deepEqual([part.status, part.headers.get("content-range"), await part.text()], [206, "bytes 2-4/10", "234"]);
}

export async function storesStreamedBodies() {
  const [text, url] = ["0123456789".repeat(50_000), uniqueUrl()];
  await caches.default.put(url, new Response(new Response(text).body.pipeThrough(new TransformStream()), { headers: FRESH }));
  assert.ok((await (await match(url)).text()) === text);
}
