// Needs the namespaces KV and OTHER_KV.
import assert from "node:assert/strict";

export async function valuesInEveryType({ KV }) {
  const key = `a/b ü+%?#${crypto.randomUUID()}`;
  assert.equal(await KV.get(key), null);
  await KV.put(key, '{"é":1}');
  assert.equal(await KV.get(key, { cacheTtl: 60 }), '{"é":1}');
  assert.deepEqual(await KV.get(key, "json"), { é: 1 });
  await KV.put(key, new Response(new Uint8Array([0, 255])).body);
  assert.deepEqual([...new Uint8Array(await KV.get(key, "arrayBuffer"))], [0, 255]);
  assert.equal((await new Response(await KV.get(key, "stream")).arrayBuffer()).byteLength, 2);
  await KV.delete(key);
  assert.equal(await KV.get(key), null);
}

export async function listingHasPagesMetadataAndExpiry({ KV }) {
  const prefix = `${crypto.randomUUID()} +`;
  for (const name of ["c", "a", "b"]) await KV.put(prefix + name, "", { metadata: { é: name }, expirationTtl: 600 });
  assert.deepEqual((await KV.getWithMetadata(`${prefix}a`)).metadata, { é: "a" });
  const first = await KV.list({ prefix, limit: 2 });
  assert.deepEqual([first.keys.map((key) => key.metadata.é), first.list_complete], [["a", "b"], false]);
  assert.ok(Math.abs(first.keys[0].expiration - Date.now() / 1000 - 600) < 120);
  const rest = await KV.list({ prefix, cursor: first.cursor });
  assert.deepEqual([rest.keys.map((key) => key.name), rest.list_complete], [[`${prefix}c`], true]);
}

export async function bulkGet({ OTHER_KV }) {
  const [key, none] = [`ü/${crypto.randomUUID()}`, crypto.randomUUID()];
  await OTHER_KV.put(key, "[1]", { metadata: { é: 1 } });
  assert.deepEqual([...(await OTHER_KV.get([key, none]))], [[key, "[1]"], [none, null]]);
  assert.deepEqual((await OTHER_KV.getWithMetadata([key], "json")).get(key), { value: [1], metadata: { é: 1 } });
  await assert.rejects(OTHER_KV.get(Array.from({ length: 101 }, (_, at) => `${at}`)), /400 .* 100/);
}

export async function namespacesAreSeparate({ KV, OTHER_KV }) {
  const key = crypto.randomUUID();
  await OTHER_KV.put(key, "other");
  assert.deepEqual([await KV.get(key), await OTHER_KV.get(key)], [null, "other"]);
  assert.deepEqual((await KV.list({ prefix: key })).keys, []);
}

export async function valuesReach25MiB({ KV }) {
  const [key, limit] = [crypto.randomUUID(), 25 << 20];
  await KV.put(key, new Uint8Array(limit).fill(7, -1));
  await assert.rejects(KV.put(key, new Uint8Array(limit + 1)), /413 .*26214400/);
  const value = new Uint8Array(await KV.get(key, "arrayBuffer"));
  assert.deepEqual([value.length, value.at(-2), value.at(-1)], [limit, 0, 7]);
  await KV.delete(key);
}

export async function errorsNameTheLimit({ KV }) {
  await assert.rejects(KV.put("large", "", { metadata: "x".repeat(1024) }), /413 .*1024/);
  await assert.rejects(KV.put("brief", "", { expirationTtl: 59 }), /400 .*at least 60/);
}

export async function moreCallsThanConnections({ OTHER_KV }) {
  const key = crypto.randomUUID();
  await OTHER_KV.put(key, "value");
  const values = await Promise.all(Array.from({ length: 200 }, () => OTHER_KV.get(key)));
  assert.deepEqual(new Set(values), new Set(["value"]));
}
