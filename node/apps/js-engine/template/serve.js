// Runs the app on Deno and Bun. README.md has the commands.
import app from "./app/MAIN";
import { withClientHeaders } from "./client-headers.js";

const env = { ...VARIABLES, ...(globalThis.Deno ? Deno.env.toObject() : process.env) };
const ctx = {
  waitUntil: (promise) => void Promise.resolve(promise).catch(console.error),
  passThroughOnException: () => {},
  props: {},
};

export default { fetch: withClientHeaders(env, (request) => app.fetch(request, env, ctx)) };
