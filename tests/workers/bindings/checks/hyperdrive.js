// Needs the Hyperdrive bindings POSTGRES and MYSQL. No check connects to them.
import assert from "node:assert/strict";

export function fieldsAreDecodedAndAgreeWithTheConnectionString({ POSTGRES }) {
  assert.deepEqual([POSTGRES.user, POSTGRES.password, POSTGRES.database], ["ada", "p@ss", "shop"]);
  const url = new URL(POSTGRES.connectionString);
  assert.deepEqual([url.protocol, url.hostname, Number(url.port)], ["postgres:", POSTGRES.host, POSTGRES.port]);
  assert.deepEqual([url.username, url.pathname, url.search], ["ada", "/shop", "?sslmode=disable"]);
  assert.equal(typeof POSTGRES.connect, "function");
}

export function eachSchemeHasItsDefaultPort({ POSTGRES, MYSQL }) {
  assert.deepEqual([POSTGRES.port, MYSQL.port], [5432, 3306]);
  assert.equal(new URL(MYSQL.connectionString).search, "?ssl-mode=disabled");
}
