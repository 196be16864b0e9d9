// Needs the version metadata VERSION.
import assert from "node:assert/strict";

export function versionHasAnIdAndItsTime({ VERSION }) {
  assert.deepEqual(Object.keys(VERSION).toSorted(), ["id", "tag", "timestamp"]);
  assert.match(VERSION.id, /^[\da-f]{8}-[\da-f]{4}-4[\da-f]{3}-[89ab][\da-f]{3}-[\da-f]{12}$/);
  assert.equal(VERSION.tag, "");
  assert.equal(new Date(VERSION.timestamp).toISOString(), VERSION.timestamp);
  assert.ok(Math.abs(Date.now() - Date.parse(VERSION.timestamp)) < 3_600_000, VERSION.timestamp);
}
