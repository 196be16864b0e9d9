// Checks the R2 binding `BUCKET`, on the volume or on an S3 server.
import assert from "node:assert/strict";
import { createHash } from "node:crypto";

/** @typedef {{ BUCKET: R2Bucket }} Env */

const PART_BYTES = 5 << 20;

/** A key that no earlier run has used. */
const newKey = () => crypto.randomUUID();

/** @param {string} algorithm @param {string | Uint8Array} content */
const digest = (algorithm, content) => createHash(algorithm).update(content).digest("hex");

/** @param {Promise<unknown>} call @param {number} code */
const failsWith = (call, code) => assert.rejects(call, new RegExp(`\\(${code}\\)$`));

/** Bytes that differ by position. @param {number} length */
const pattern = (length) => new Uint8Array(length).fill(7).map((_, index) => index % 251);

/** @param {R2Objects} page */
const keysOf = (page) => page.objects.map((object) => object.key);

/** @param {Env} env */
export async function storesReplacesAndDeletes({ BUCKET }) {
  const key = newKey();
  assert.equal(await BUCKET.head(key), null);
  assert.equal(await BUCKET.get(key), null);
  const stored = await BUCKET.put(key, "first");
  assert.deepEqual([stored.key, stored.size, stored.etag], [key, 5, digest("md5", "first")]);
  assert.ok(Math.abs(stored.uploaded.getTime() - Date.now()) < 60_000);
  assert.equal(await (await BUCKET.get(key)).text(), "first");

  await BUCKET.put(key, null);
  const empty = await BUCKET.get(key);
  assert.deepEqual([empty.size, await empty.text(), empty.httpMetadata.contentType], [0, "", undefined]);
  assert.notEqual(empty.version, stored.version);
  await BUCKET.delete(key);
  await BUCKET.delete([key, newKey()]);
  await BUCKET.delete([]);
  assert.equal(await BUCKET.head(key), null);
}

/** @param {Env} env */
export async function keysAreText({ BUCKET }) {
  const prefix = newKey();
  const keys = [" a+b", "%2F?x=1#y&<", 'q"', "größe 🙂"].map((name) => prefix + name).toSorted();
  for (const key of keys) await BUCKET.put(key, key);
  for (const key of keys) assert.equal(await (await BUCKET.get(key)).text(), key);
  assert.deepEqual(keysOf(await BUCKET.list({ prefix })), keys);
  await BUCKET.delete(keys);
}

/** @param {Env} env */
export async function keepsMetadata({ BUCKET }) {
  const key = newKey();
  const httpMetadata = {
    contentType: "text/csv",
    contentLanguage: "de",
    contentDisposition: 'attachment; filename="größe.csv"',
    contentEncoding: "gzip",
    cacheControl: "max-age=60",
    cacheExpiry: new Date(2_000_000_000_000),
  };
  const customMetadata = { plain: "a b", userId: "ü\n", empty: "" };
  await BUCKET.put(key, "not gzip", { httpMetadata, customMetadata });
  const listed = await BUCKET.list({ prefix: key, include: ["httpMetadata", "customMetadata"] });
  const fetched = await BUCKET.get(key);
  for (const object of [await BUCKET.head(key), fetched, listed.objects[0]]) {
    assert.deepEqual({ ...object.httpMetadata }, httpMetadata);
    assert.deepEqual({ ...object.customMetadata }, customMetadata);
  }
  assert.equal(await fetched.text(), "not gzip");
  await BUCKET.delete(key);
}

/** @param {Env} env */
export async function replacesLoneSurrogates({ BUCKET }) {
  const [prefix, cut, replaced] = [newKey(), "ab😀".slice(0, 3), "ab\ufffd\ufffd\ufffd"];
  await BUCKET.put(prefix + cut, "x", { customMetadata: { title: cut } });
  const { key, customMetadata } = await BUCKET.head(prefix + cut);
  assert.deepEqual([key, customMetadata.title], [prefix + replaced, replaced]);
  await BUCKET.delete(prefix + cut);
}

/** @param {Env} env */
export async function streamsObjectsWithTheirLength({ BUCKET }) {
  const [source, copy, content] = [newKey(), newKey(), pattern(700_000)];
  await BUCKET.put(source, new Response(content).body);
  const copied = await BUCKET.put(copy, (await BUCKET.get(source)).body);
  assert.deepEqual([copied.size, copied.etag], [content.length, digest("md5", content)]);
  const middle = await BUCKET.get(copy, { range: { offset: 100_000, length: 500_000 } });
  assert.equal(digest("md5", await middle.bytes()), digest("md5", content.subarray(100_000, 600_000)));
  await BUCKET.delete([source, copy]);
}

/** @param {Env} env */
export async function readsRanges({ BUCKET }) {
  const key = newKey();
  await BUCKET.put(key, "0123456789");
  for (const [range, text] of [
    [{ offset: 0, length: 2 }, "01"],
    [{ offset: 7 }, "789"],
    [{ length: 3 }, "012"],
    [{ offset: 8, length: 50 }, "89"],
    [{ suffix: 4 }, "6789"],
    [{ suffix: 40 }, "0123456789"],
    [new Headers({ range: "bytes=2-4" }), "234"],
    [new Headers(), "0123456789"],
  ]) {
    const object = await BUCKET.get(key, { range });
    assert.deepEqual([object.size, object.range.offset, object.range.length], [10, Number(text[0]), text.length]);
    assert.equal(await object.text(), text);
  }
  await failsWith(BUCKET.get(key, { range: { offset: 11 } }), 10039);
  await failsWith(BUCKET.get(key, { range: { length: 0 } }), 10039);
  await BUCKET.delete(key);
}

/** @param {Env} env */
export async function honoursConditions({ BUCKET }) {
  const key = newKey();
  assert.equal(await BUCKET.put(key, "x", { onlyIf: { etagMatches: "*" } }), null);
  assert.ok(await BUCKET.put(key, "first", { onlyIf: { etagDoesNotMatch: "*" } }));
  assert.equal(await BUCKET.put(key, pattern(400_000), { onlyIf: { etagDoesNotMatch: "*" } }), null);
  const { etag, httpEtag, uploaded } = await BUCKET.head(key);
  for (const [onlyIf, isMet] of [
    [{ etagMatches: etag }, true],
    [{ etagMatches: "other" }, false],
    [{ uploadedAfter: new Date(0) }, true],
    [{ uploadedBefore: new Date(0) }, false],
    [new Headers({ "if-none-match": `"other", W/${httpEtag}` }), false],
    [new Headers({ "if-modified-since": uploaded.toUTCString() }), false],
    [new Headers(), true],
  ]) {
    const object = await BUCKET.get(key, { onlyIf });
    assert.deepEqual([object.etag, await object.text?.()], [etag, isMet ? "first" : undefined]);
  }
  const writes = ["a", "b", "c"].map((text) => BUCKET.put(key, text, { onlyIf: { etagMatches: etag } }));
  assert.equal((await Promise.all(writes)).filter(Boolean).length, 1);
  await BUCKET.delete(key);
}

/** @param {Env} env */
export async function verifiesChecksums({ BUCKET }) {
  const key = newKey();
  for (const algorithm of ["md5", "sha1", "sha256", "sha384", "sha512"]) {
    const options = { [algorithm]: digest(algorithm, "content") };
    await BUCKET.put(key, "content", options);
    await failsWith(BUCKET.put(key, "damaged", options), 10037);
    await failsWith(BUCKET.put(key, new Uint8Array(600_000), options), 10037);
    const stored = JSON.parse(JSON.stringify((await BUCKET.head(key)).checksums));
    assert.deepEqual(stored, { md5: digest("md5", "content"), ...options });
  }
  await BUCKET.delete(key);
}

/** @param {Env} env */
export async function listsInPages({ BUCKET }) {
  const prefix = `${newKey()}/`;
  const keys = ["a", "b/1", "b/2", "c", "d/1"].map((name) => prefix + name);
  await Promise.all(keys.map((key) => BUCKET.put(key, "x")));
  const seen = [];
  let page;
  do {
    page = await BUCKET.list({ prefix, limit: 2, cursor: page?.cursor });
    assert.ok(page.objects.length <= 2);
    seen.push(...keysOf(page));
  } while (page.truncated);
  assert.deepEqual(seen, keys);

  const folder = await BUCKET.list({ prefix, delimiter: "/" });
  assert.deepEqual(keysOf(folder), [`${prefix}a`, `${prefix}c`]);
  assert.deepEqual([folder.delimitedPrefixes, folder.truncated], [[`${prefix}b/`, `${prefix}d/`], false]);
  assert.deepEqual(keysOf(await BUCKET.list({ prefix, startAfter: keys[1] })), keys.slice(2));
  await BUCKET.delete(keys);
  assert.deepEqual(keysOf(await BUCKET.list({ prefix })), []);
}

/** @param {Env} env */
export async function joinsMultipartUploads({ BUCKET }) {
  const key = newKey();
  const { uploadId } = await BUCKET.createMultipartUpload(key, { customMetadata: { userId: "7" } });
  const upload = BUCKET.resumeMultipartUpload(key, uploadId);
  const last = await upload.uploadPart(3, "end");
  const first = await upload.uploadPart(1, new Uint8Array(PART_BYTES).fill(65));
  assert.equal(await BUCKET.head(key), null);
  await failsWith(upload.complete([first, { partNumber: 3, etag: digest("md5", "other") }]), 10025);

  const object = await upload.complete([first, last]);
  assert.deepEqual([object.size, object.customMetadata.userId], [PART_BYTES + 3, "7"]);
  const digests = digest("md5", new Uint8Array(PART_BYTES).fill(65)) + digest("md5", "end");
  assert.equal(object.etag, `${createHash("md5").update(digests, "hex").digest("hex")}-2`);
  assert.equal(await (await BUCKET.get(key, { range: { suffix: 5 } })).text(), "AAend");
  await failsWith(upload.uploadPart(4, "late"), 10024);
  await upload.abort();
  assert.equal((await (await BUCKET.get(key)).arrayBuffer()).byteLength, PART_BYTES + 3);
  await BUCKET.delete(key);
}

/** @param {Env} env */
export async function abortsMultipartUploads({ BUCKET }) {
  const upload = await BUCKET.createMultipartUpload(newKey());
  const parts = [await upload.uploadPart(1, "small"), await upload.uploadPart(2, "end")];
  await failsWith(upload.complete(parts), 10011);
  await upload.abort();
  await failsWith(upload.complete(parts), 10024);
}

/** @param {Env} env */
export async function refusesInputOverLimits({ BUCKET }) {
  // The error must arrive although the content is larger than a socket's buffer.
  await failsWith(BUCKET.put("k".repeat(1025), new Uint8Array(2 << 20)), 10020);
  assert.deepEqual([await BUCKET.get(""), await BUCKET.head("")], [null, null]);
  await failsWith(BUCKET.put(newKey(), "x", { customMetadata: { a: "x".repeat(8192) } }), 10012);
  await failsWith(BUCKET.list({ limit: 1001 }), 10022);
}
