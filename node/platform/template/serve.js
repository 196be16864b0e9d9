// Runs the app on Deno and Bun. README.md has the commands.
import app from "./app/MAIN";

const env = { ...VARIABLES, ...(globalThis.Deno ? Deno.env.toObject() : process.env) };
const ctx = {
  waitUntil: (promise) => void Promise.resolve(promise).catch(console.error),
  passThroughOnException: () => {},
  props: {},
};

export default { fetch: (request) => app.fetch(request, env, ctx) };
