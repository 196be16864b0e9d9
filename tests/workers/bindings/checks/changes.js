// Results that differ between smartnode 0.5 and Miniflare. New apps get Miniflare's. With `RUNTIME` set to "smartnode-0.5",
// these checks expect the results that existing apps keep.
import assert from "node:assert/strict";

const addNote = (DB, topic) => DB.prepare("INSERT INTO notes (topic, title) VALUES (?, 'a')").bind(topic);
const UNIQUE = "D1_ERROR: UNIQUE constraint failed: notes.topic, notes.title: SQLITE_CONSTRAINT";

const CHANGES = {
  wholeNumberParameters: {
    observe: ({ DB }) => DB.prepare("SELECT 7 / ?1, typeof(?1), typeof(?2)").bind(2, true).raw(),
    old: [[3, "integer", "integer"]],
    current: [[3.5, "real", "real"]],
  },
  wholeNumberInATextColumn: {
    async observe({ DB }) {
      const topic = crypto.randomUUID();
      await DB.prepare("INSERT INTO notes (topic, title) VALUES (?, ?)").bind(topic, 42).run();
      return DB.prepare("SELECT title FROM notes WHERE topic = ? AND title = ?").bind(topic, 42).first("title");
    },
    old: "42",
    current: "42.0",
  },
  changesOfACascade: {
    async observe({ DB }) {
      const note = (await addNote(DB, crypto.randomUUID()).run()).meta.last_row_id;
      await DB.prepare("INSERT INTO attachments (note) VALUES (?1), (?1)").bind(note).run();
      return (await DB.prepare("DELETE FROM notes WHERE id = ?").bind(note).run()).meta.changes;
    },
    old: 1,
    current: 3,
  },
  changedDbWithoutChangedRows: {
    async observe({ DB }) {
      const statements = ["UPDATE notes SET title = '' WHERE 0", "CREATE TABLE brief (a)", "CREATE TABLE IF NOT EXISTS brief (a)", "DROP TABLE brief"];
      return (await DB.batch(statements.map((sql) => DB.prepare(sql)))).map(({ meta }) => meta.changed_db);
    },
    old: [true, true, true, true],
    current: [false, true, false, true],
  },
  constraintError: {
    observe({ DB }) {
      const note = addNote(DB, crypto.randomUUID());
      return DB.batch([note, note]).catch((error) => error.message);
    },
    old: UNIQUE,
    current: `${UNIQUE} (extended: SQLITE_CONSTRAINT_UNIQUE)`,
  },
  missingKeyOfABulkRead: {
    observe: async ({ KV }) => (await KV.getWithMetadata(["missing"])).get("missing"),
    old: { value: null, metadata: null },
    current: null,
  },
  metadataThatAListingOmits: {
    async observe({ BUCKET }) {
      const prefix = crypto.randomUUID();
      await BUCKET.put(prefix, "x", { httpMetadata: { contentType: "text/csv" }, customMetadata: { a: "b" } });
      const [object] = (await BUCKET.list({ prefix })).objects;
      return [object.httpMetadata, object.customMetadata].map((fields) => JSON.stringify(fields));
    },
    old: [undefined, undefined],
    current: ["{}", "{}"],
  },
  cachedStatuses: {
    async observe() {
      const cached = [];
      for (const status of [200, 201, 307, 403, 404, 500, 501, 503]) {
        const url = `https://cache.example.org/${crypto.randomUUID()}`;
        await caches.default.put(url, new Response("x", { status, headers: { "cache-control": "max-age=60" } }));
        if (await caches.default.match(url)) cached.push(status);
      }
      return cached;
    },
    old: [200, 201, 307, 403, 404, 500, 501, 503],
    current: [200, 307, 404, 501],
  },
};

const check = ({ observe, old, current }) => async (env) => assert.deepEqual(await observe(env), env.RUNTIME === "smartnode-0.5" ? old : current);

export default Object.fromEntries(Object.entries(CHANGES).map(([name, change]) => [name, check(change)]));
