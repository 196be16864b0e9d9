// Needs the databases DB, which has the migrations, and OTHER_DB.
import assert from "node:assert/strict";

const insert = (db, topic, title) => db.prepare("INSERT INTO notes (topic, title) VALUES (?, ?)").bind(topic, title);
const titles = (db, topic) => db.prepare("SELECT title FROM notes WHERE topic = ?1 ORDER BY id").bind(topic);

export async function migrationsAreRecorded({ DB }) {
  const names = await DB.prepare("SELECT name FROM d1_migrations ORDER BY id").raw();
  assert.deepEqual(names.flat(), ["0001_notes.sql", "0002_attachments.sql"]);
}

export async function rowsInEveryShape({ DB }) {
  const select = DB.prepare("SELECT 1 AS z, 'é' AS a UNION ALL SELECT 2, NULL");
  const rows = [{ z: 1, a: "é" }, { z: 2, a: null }];
  assert.equal(JSON.stringify((await select.all()).results), JSON.stringify(rows));
  assert.equal(JSON.stringify((await select.run()).results), JSON.stringify(rows));
  assert.deepEqual(await select.first(), rows[0]);
  assert.equal(await select.first("a"), "é");
  assert.deepEqual(await select.raw({ columnNames: true }), [["z", "a"], [1, "é"], [2, null]]);
  assert.equal(await DB.prepare("SELECT 1 WHERE 0").first(), null);
}

export async function valuesKeepTheirTypes({ DB }) {
  const values = [null, -1, Number.MAX_SAFE_INTEGER, 0.9856906946328695, "", "a\0b"];
  const [row] = await DB.prepare("SELECT ?, ?, ?, ?, ?, ?, ?").bind(...values, true).raw();
  assert.deepEqual(row, [...values, 1]);
}

export async function loneSurrogatesAreReplaced({ DB }) {
  const cut = "ab😀".slice(0, 3);
  assert.deepEqual(await DB.prepare(`SELECT ?, '${cut}'`).bind(cut).raw(), [Array(2).fill("ab\ufffd\ufffd\ufffd")]);
}

export async function numbersServeAsLimitsAndArguments({ DB }) {
  const select = DB.prepare("SELECT substr(value, ?1), datetime(?2, 'unixepoch') FROM json_each(?3) LIMIT ?1 OFFSET ?1");
  assert.deepEqual(await select.bind(2, 60, '["ab", "cd", "ef"]').raw(), [["f", "1970-01-01 00:01:00"]]);
}

export async function resultHasManySmallValues({ DB }) {
  const numbers = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 60000)";
  assert.equal((await DB.prepare(`${numbers} SELECT i, 1, 2, 3, 4, 5, 6, 7, 8, 9 FROM n`).raw()).length, 60_000);
}

export async function foreignKeysStayEnabled({ DB }) {
  await DB.prepare("PRAGMA foreign_keys = OFF").run();
  assert.deepEqual(await DB.prepare("PRAGMA foreign_keys").first(), { foreign_keys: 1 });
}

export async function blobsAreArraysOfBytes({ DB }) {
  const select = DB.prepare("SELECT ?1, typeof(?1)");
  assert.deepEqual(await select.bind(new Uint8Array([0, 255]).buffer).raw(), [[[0, 255], "blob"]]);
  assert.deepEqual(await select.bind(new Uint8Array(0)).raw(), [[[], "blob"]]);
  assert.equal(await DB.prepare("SELECT length(?) AS n").bind(new Uint8Array(100_000)).first("n"), 100_000);
  await assert.rejects(DB.prepare("SELECT zeroblob(30000000)").all(), /SQLITE_TOOBIG/);
}

export async function metaDescribesAWrite({ DB }) {
  const topic = crypto.randomUUID();
  const { success, meta } = await insert(DB, topic, "a").run();
  assert.deepEqual([success, meta.changes, meta.changed_db], [true, 1, true]);
  assert.ok(meta.size_after > 0 && meta.duration >= 0);
  assert.equal(await DB.prepare("SELECT id FROM notes WHERE topic = ?").bind(topic).first("id"), meta.last_row_id);
  const read = (await titles(DB, topic).all()).meta;
  assert.deepEqual([read.changes, read.changed_db], [0, false]);
}

export async function batchIsOneTransaction({ DB }) {
  const topic = crypto.randomUUID();
  const duplicate = /D1_ERROR: UNIQUE constraint failed: notes.topic, notes.title: SQLITE_CONSTRAINT/;
  await assert.rejects(DB.batch([insert(DB, topic, "a"), insert(DB, topic, "a")]), duplicate);
  const [, read] = await DB.batch([insert(DB, topic, "b"), titles(DB, topic)]);
  assert.deepEqual(read.results, [{ title: "b" }]);
}

export async function execRunsEachLine({ DB }) {
  const topic = crypto.randomUUID();
  const line = (title) => `INSERT INTO notes (topic, title) VALUES ('${topic}', '${title}')`;
  assert.equal((await DB.exec(`${line("a")}\n${line("b")};`)).count, 2);
  await assert.rejects(DB.exec(`${line("c")};\n${line("c")};\n${line("d")};`), /D1_EXEC_ERROR: Error in line .*UNIQUE/);
  assert.equal((await titles(DB, topic).raw()).flat().includes("d"), false);
}

export async function errorsAreWordedAsOnD1({ DB }) {
  await assert.rejects(DB.prepare("SELECT * FROM none").all(), /D1_ERROR: no such table: none: SQLITE_ERROR/);
  await assert.rejects(DB.prepare("SELECT ?").all(), /D1_ERROR: Wrong number of parameter bindings/);
  await assert.rejects(DB.prepare("INSERT INTO attachments (note) VALUES (-1)").run(), /FOREIGN KEY constraint failed/);
  await assert.rejects(DB.prepare("BEGIN").run(), /D1_ERROR/);
  await assert.rejects(DB.batch([]), /No SQL statements/);
}

export async function sessionSeesItsWrites({ DB }) {
  const [topic, session] = [crypto.randomUUID(), DB.withSession("first-primary")];
  await insert(session, topic, "a").run();
  assert.equal(typeof session.getBookmark(), "string");
  assert.equal(await titles(DB.withSession(session.getBookmark()), topic).first("title"), "a");
}

export async function databasesAreSeparate({ DB, OTHER_DB }) {
  await OTHER_DB.exec("CREATE TABLE IF NOT EXISTS only_here (a)");
  await assert.rejects(DB.prepare("SELECT * FROM only_here").all(), /no such table/);
}
