// The known differences between smartnode and Miniflare, each with both results. `RUNTIME` is "miniflare" under Miniflare.
// docs/guides/apps.md summarizes them.
import assert from "node:assert/strict";
import { deliver, fullBatch, waitFor } from "./queues.js";

const unique = () => crypto.randomUUID();
const FRESH = { "cache-control": "max-age=60" };

/** "ok", or the part of the error's message that matches. */
const outcome = (call, pattern) => call.then(() => "ok", ({ message }) => pattern.exec(message)?.[0] ?? message);
/** "ok", or the code of an R2 error. */
const r2Outcome = (call) => outcome(call, /\d+(?=\)$)/);

async function isCached(response, headers) {
  const url = `https://cache.example.org/${unique()}`;
  await caches.default.put(url, response);
  return (await caches.default.match(new Request(url, { headers }))) !== undefined;
}

const DIFFERENCES = {
  assetLengthAndRange: {
    async observe({ ASSETS }) {
      const get = (options) => ASSETS.fetch("https://assets.example.org/digits.txt", options);
      return [(await get({ method: "HEAD" })).headers.get("content-length"), await (await get({ headers: { range: "bytes=2-4" } })).text()];
    },
    smartnode: ["11", "234"],
    miniflare: [null, "0123456789\n"],
  },

  cacheWithoutALifetime: { observe: () => isCached(new Response("x")), smartnode: true, miniflare: false },
  cacheWithoutABody: { observe: () => isCached(new Response(null, { status: 204, headers: FRESH })), smartnode: true, miniflare: false },
  cacheForAnotherVariant: {
    observe: () => isCached(new Response("x", { headers: { ...FRESH, vary: "accept-language" } }), { "accept-language": "de" }),
    smartnode: false,
    miniflare: true,
  },
  cacheDecompresses: {
    async observe() {
      const url = `https://cache.example.org/${unique()}`;
      await caches.default.put(url, new Response("text", { headers: { ...FRESH, "content-encoding": "gzip" } }));
      return (await (await caches.default.match(url)).text()) === "text";
    },
    smartnode: true,
    miniflare: false,
  },
  cacheOf40MiB: {
    observe() {
      let sent = 0;
      const chunk = new Uint8Array(1 << 20);
      const body = new ReadableStream({ pull: (stream) => (sent++ < 40 ? stream.enqueue(chunk) : stream.close()) });
      return isCached(new Response(body, { headers: FRESH }), { range: "bytes=0-0" });
    },
    smartnode: false,
    miniflare: true,
  },

  d1ValueOf3MB: {
    observe: ({ DB }) => outcome(DB.prepare("SELECT length(zeroblob(3000000))").all(), /SQLITE_TOOBIG/),
    smartnode: "SQLITE_TOOBIG",
    miniflare: "ok",
  },
  d1RowsReadAndWritten: {
    async observe({ DB }) {
      const read = await DB.prepare("SELECT max(value) FROM json_each('[1, 2, 3]')").all();
      const written = await DB.prepare("INSERT INTO notes (topic, title) VALUES (?, 'a')").bind(unique()).run();
      return [read.meta.rows_read, written.meta.rows_written];
    },
    smartnode: [1, 1],
    miniflare: [3, 2],
  },
  d1ServerFields: {
    async observe({ DB }) {
      const { meta } = await DB.prepare("SELECT 1").all();
      return ["served_by", "served_by_primary", "timings", "total_attempts"].filter((field) => field in meta).length;
    },
    smartnode: 0,
    miniflare: 4,
  },
  d1FailedExec: {
    async observe({ DB }) {
      const topic = unique();
      const line = `INSERT INTO notes (topic, title) VALUES ('${topic}', 'a');`;
      const error = await outcome(DB.exec(`${line}\n${line}`), /line \d+/);
      return [error, await DB.prepare("SELECT count(*) AS kept FROM notes WHERE topic = ?").bind(topic).first("kept")];
    },
    smartnode: ["line 2", 1],
    miniflare: ["line 1", 0],
  },
  d1TransactionAdvice: {
    observe: ({ DB }) => outcome(DB.prepare("BEGIN").run(), /use batch|use the state.storage/),
    smartnode: "use batch",
    miniflare: "use the state.storage",
  },

  kvLoneSurrogateInMetadata: {
    async observe({ KV }) {
      const key = unique();
      await KV.put(key, "", { metadata: "ab😀".slice(0, 3) });
      return (await KV.getWithMetadata(key)).metadata;
    },
    smartnode: "ab\ufffd",
    miniflare: "ab\ud83d",
  },

  queueBytesType: {
    async observe({ QUEUE }) {
      const mark = unique();
      await QUEUE.send(new TextEncoder().encode(mark), { contentType: "bytes" });
      const [{ body }] = await waitFor(1, (delivery) => delivery.body?.byteLength > 0 && new TextDecoder().decode(delivery.body) === mark);
      return body.constructor.name;
    },
    smartnode: "Uint8Array",
    miniflare: "ArrayBuffer",
  },
  queueAttemptsAfterAckAndException: {
    async observe({ QUEUE, RUNTIME }) {
      const repeatsAll = RUNTIME === "miniflare";
      const [one] = await deliver(QUEUE, [["ack"], ...fullBatch(["throw"]).slice(1)], repeatsAll ? 10 : 9);
      const [all] = await deliver(QUEUE, fullBatch(["ack all and throw"]), repeatsAll ? 10 : 5);
      return [one.length, all.length];
    },
    smartnode: [1, 1],
    miniflare: [2, 2],
  },
  queueBacklogWithDelayedMessages: {
    async observe({ QUEUE }) {
      const tag = unique();
      const { metrics } = (await QUEUE.sendBatch(fullBatch([]).map(() => ({ body: { tag } })), { delaySeconds: 1 })).metadata;
      await waitFor(5, ({ body }) => body?.tag === tag);
      return metrics.backlogCount >= 5 && metrics.backlogBytes > 0 && metrics.oldestMessageTimestamp instanceof Date;
    },
    smartnode: true,
    miniflare: false,
  },
  queueErrorsNameTheirCause: {
    observe: async ({ QUEUE }) => [
      await outcome(QUEUE.send("x".repeat(2 << 20)), /message is too large|15000/),
      await outcome(QUEUE.send("x", { delaySeconds: 86_401 }), /invalid delay|15000/),
      await outcome(QUEUE.sendBatch(Array.from({ length: 101 }, () => ({ body: 0 }))), /101 messages|15000/),
      await outcome(QUEUE.sendBatch(fullBatch([]).map(() => ({ body: "x".repeat(100_000) }))), /batch is too large|15000/),
    ],
    smartnode: ["message is too large", "invalid delay", "101 messages", "batch is too large"],
    miniflare: Array(4).fill("15000"),
  },

  r2StorageClass: {
    async observe({ BUCKET }) {
      const { key } = await BUCKET.put(unique(), "x", { storageClass: "InfrequentAccess" });
      const [listed] = (await BUCKET.list({ prefix: key })).objects;
      return [(await BUCKET.head(key)).storageClass, listed.storageClass];
    },
    smartnode: ["InfrequentAccess", "InfrequentAccess"],
    miniflare: ["", ""],
  },
  r2UnmodifiedSinceItsOwnDate: {
    async observe({ BUCKET }) {
      const { key, uploaded } = await BUCKET.put(unique(), "x");
      return (await BUCKET.get(key, { onlyIf: new Headers({ "if-unmodified-since": uploaded.toUTCString() }) })).text?.();
    },
    smartnode: "x",
    miniflare: undefined,
  },
  r2PartsOutOfOrder: {
    async observe({ BUCKET }) {
      const upload = await BUCKET.createMultipartUpload(unique());
      return r2Outcome(upload.complete([await upload.uploadPart(2, "end"), await upload.uploadPart(1, new Uint8Array(5 << 20))]));
    },
    smartnode: "ok",
    miniflare: "10011",
  },
  r2EmptyKey: {
    async observe({ BUCKET }) {
      const result = await r2Outcome(BUCKET.put("", "x"));
      await BUCKET.delete("");
      return result;
    },
    smartnode: "10020",
    miniflare: "ok",
  },
  r2DeleteOf1001Keys: {
    observe: ({ BUCKET }) => r2Outcome(BUCKET.delete(Array.from({ length: 1001 }, String))),
    smartnode: "10022",
    miniflare: "ok",
  },
  r2CustomerKey: {
    observe: ({ BUCKET }) => r2Outcome(BUCKET.put(unique(), "x", { ssecKey: "0".repeat(64) })),
    smartnode: "10029",
    miniflare: "ok",
  },
};

const check = ({ observe, smartnode, miniflare }) => async (env) => {
  assert.notDeepEqual(smartnode, miniflare, "this is no longer a difference");
  assert.deepEqual(await observe(env), env.RUNTIME === "miniflare" ? miniflare : smartnode);
};

export default Object.fromEntries(Object.entries(DIFFERENCES).map(([name, difference]) => [name, check(difference)]));
