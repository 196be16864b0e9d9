// `smartnode app test` calls each function that this module exports.
import app from "./main.js";

/** Requests the same address twice. The origin answers with these headers. */
async function askTwice(path, headers, ctx) {
  const asked = [];
  globalThis.fetch = async (url) => {
    asked.push(String(url));
    return new Response(`answer ${asked.length}`, { headers });
  };
  const answers = [];
  for (let times = 0; times < 2; times += 1) {
    const waits = [];
    const own = { ...ctx, waitUntil: (promise) => waits.push(promise) };
    const response = await app.fetch(new Request(`http://app${path}`), { ORIGIN: "https://origin.example" }, own);
    answers.push(await response.text());
    await Promise.all(waits);
  }
  return [...asked, ...answers].join();
}

export async function whatMayBeKeptIsAskedForOnce(env, ctx) {
  const found = await askTwice("/page?a=1", { "cache-control": "max-age=60" }, ctx);
  equal(found, "https://origin.example/page?a=1,answer 1,answer 1");
}

export async function allElseIsAskedForAgain(env, ctx) {
  const found = await askTwice("//own", { "cache-control": "private" }, ctx);
  equal(found, "https://origin.example//own,https://origin.example//own,answer 1,answer 2");
}

function equal(found, expected) {
  if (found !== expected) throw new Error(`expected ${JSON.stringify(expected)}, found ${JSON.stringify(found)}`);
}
