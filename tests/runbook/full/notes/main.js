const VERSION = "v1";

async function keys(env) {
  const names = [];
  for (let page = {}; !page.list_complete; ) {
    page = await env.KV.list({ cursor: page.cursor });
    names.push(...page.keys.map((key) => key.name));
  }
  return names;
}

const routes = {
  "GET ": () => [VERSION],
  "GET d1": async (env) => (await env.DB.prepare("SELECT id FROM notes").raw()).flat(),
  "POST d1": (env, id) => env.DB.prepare("INSERT INTO notes VALUES (?)").bind(Number(id)).run(),
  "DELETE d1": (env) => env.DB.prepare("DELETE FROM notes").run(),
  "GET kv": keys,
  "POST kv": (env, id) => env.KV.put(id, "note"),
  "DELETE kv": async (env) => Promise.all((await keys(env)).map((key) => env.KV.delete(key))),
};

export default {
  async fetch(request, env) {
    const [, store, id] = new URL(request.url).pathname.split("/");
    const lines = await routes[`${request.method} ${store}`](env, id);
    return new Response(request.method === "GET" ? lines.join("\n") : "");
  },
};
