import assert from "node:assert/strict";

const get = (env, path, options) => env.ASSETS.fetch(`https://assets.example.org${path}`, { redirect: "manual", ...options });

export async function servesFilesWithTypesAndRules(env) {
  const response = await get(env, "/digits.txt");
  assert.equal(response.headers.get("content-type"), "text/plain; charset=utf-8");
  assert.equal(response.headers.get("x-file"), "digits");
  assert.equal(await response.text(), "0123456789\n");
}

export async function knowsCommonFileTypes(env) {
  for (const [extension, type] of Object.entries({
    apk: "application/vnd.android.package-archive",
    docx: "application/vnd.openxmlformats-officedocument.wordprocessingml.document",
    heic: "image/heic",
    toml: "application/toml",
    xlsx: "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet",
  })) {
    assert.equal((await get(env, `/types/empty.${extension}`)).headers.get("content-type"), type);
  }
}

export async function honoursMethodsAndConditions(env) {
  const head = await get(env, "/digits.txt", { method: "HEAD" });
  assert.deepEqual([head.status, await head.text()], [200, ""]);
  assert.equal((await get(env, "/digits.txt", { headers: { "if-none-match": head.headers.get("etag") } })).status, 304);
  assert.equal((await get(env, "/digits.txt", { method: "POST", body: "text" })).status, 405);
}

export async function redirects(env) {
  for (const [path, status, location] of [
    ["/guide/index.html?a=b", 307, "/guide/?a=b"],
    ["/old/guide", 301, "/guide"],
  ]) {
    const response = await get(env, path);
    assert.deepEqual([response.status, response.headers.get("location")], [status, location]);
  }
  assert.match(await (await get(env, "/old/guide", { redirect: "follow" })).text(), /Guide/);
}

export async function hidesIgnoredAndConfigurationFiles(env) {
  for (const path of ["/missing", "/draft.txt", "/.assetsignore", "/_headers", "/_redirects"]) {
    const response = await get(env, path);
    assert.equal(response.status, 404, path);
    assert.match(await response.text(), /No such page/);
  }
}
