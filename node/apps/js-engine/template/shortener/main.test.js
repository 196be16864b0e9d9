// `smartnode app test` calls each function that this module exports. env.KV is empty at the start.
import app from "./main.js";

export async function aShortAddressLeadsToTheLongOne(env) {
  const long = "https://example.org/a/long/way";
  const made = await app.fetch(new Request("http://app/", { method: "POST", body: long }), env);
  equal(made.status, 201);
  const found = await app.fetch(new Request((await made.text()).trim()), env);
  equal(found.status, 302);
  equal(found.headers.get("location"), long);
}

export async function otherAddressesLeadNowhere(env) {
  equal((await app.fetch(new Request("http://app/other"), env)).status, 404);
  equal((await app.fetch(new Request("http://app/", { method: "POST", body: "no address" }), env)).status, 400);
}

function equal(found, expected) {
  if (found !== expected) throw new Error(`expected ${JSON.stringify(expected)}, found ${JSON.stringify(found)}`);
}
