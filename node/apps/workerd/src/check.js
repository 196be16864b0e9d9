// Replaces the main module in a test start, and logs what the app exports. The first import is evaluated before the
// app, which may replace console.log.
import log from "./smartnode-log.js";
import { WorkerEntrypoint } from "cloudflare:workers";
import * as app from "./MAIN";

export * from "./MAIN";
export default app.default ?? {};

/** @param {any} value */
function isEntrypoint(value) {
  return typeof value === "function" ? value.prototype instanceof WorkerEntrypoint : typeof value?.fetch === "function";
}

const entrypoints = Object.keys(app).filter((name) => name !== "default" && isEntrypoint(app[name]));
const constants = Object.keys(app).filter((name) => name !== "default" && Object(app[name]) !== app[name]);
const handler = app.default?.scheduled ?? app.default?.prototype?.scheduled;
log(`smartnode-exports ${JSON.stringify({ entrypoints, constants, has_scheduled: typeof handler === "function" })}`);
