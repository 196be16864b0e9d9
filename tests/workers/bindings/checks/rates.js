// Needs the rate limits LIMIT and SAME_LIMIT in one namespace, and OTHER_LIMIT in another. Each allows 2 calls a minute.
import assert from "node:assert/strict";

/** Calls each binding in turn with a new key. Starts again if a new window began in the meantime. */
async function successes(bindings, options = {}, prefix = "") {
  const minute = () => Math.floor(Date.now() / 60_000);
  const [key, start, results] = [prefix + crypto.randomUUID(), minute(), []];
  for (const binding of bindings) results.push((await binding.limit({ key, ...options })).success);
  return minute() === start ? results : successes(bindings, options, prefix);
}

export async function eachKeyHasItsOwnCount({ LIMIT }) {
  for (const prefix of ["", "", "x".repeat(5000), "x".repeat(5000)]) {
    assert.deepEqual(await successes([LIMIT, LIMIT, LIMIT], {}, prefix), [true, true, false]);
  }
}

export async function bindingsOfOneNamespaceShareCounts({ LIMIT, SAME_LIMIT, OTHER_LIMIT }) {
  assert.deepEqual(await successes([LIMIT, SAME_LIMIT, SAME_LIMIT, OTHER_LIMIT]), [true, true, false, true]);
}

export async function optionsOverrideTheSettings({ LIMIT }) {
  assert.deepEqual(await successes([LIMIT, LIMIT], { limit: 1 }), [true, false]);
  assert.deepEqual(await successes([LIMIT, LIMIT], { delta: 5 }), [true, false]);
}

export async function invalidOptionsAreRejected({ LIMIT }) {
  for (const options of [undefined, null, "key", { key: 1 }, { keys: "a" }, { limit: "1" }, { period: 5 }, { delta: 0 }, { delta: -1 }]) {
    await assert.rejects(LIMIT.limit(options), undefined, JSON.stringify(options));
  }
}
