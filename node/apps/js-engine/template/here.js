// Runs the app on Deno and Bun, instead of the embedded engine.
import app from "./app/MAIN";
import { withClientHeaders } from "./client-headers.js";
import { KVNamespace } from "./kv.js";

const env = { KV: new KVNamespace(), ...VARIABLES };
const ctx = {
  waitUntil: (promise) => void Promise.resolve(promise).catch(console.error),
  passThroughOnException: () => {},
  props: {},
};

export default { ...LISTEN, fetch: withClientHeaders(env, (request) => app.fetch(request, env, ctx)) };
