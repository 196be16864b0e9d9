// Tracks the work that an app passes to waitUntil, and replaces the app's own import of "cloudflare:workers".
import * as workers from "cloudflare:workers";

export * from "cloudflare:workers";

/** Work is not awaited for longer than on Cloudflare. That also drops promises that never settle. */
const AGE_MS_MAX = 30_000;
const REPORT_INTERVAL_MS = 20;

/** @type {Set<{ startedMs: number }>} Oldest first. */
const pending = new Set();
const patched = new WeakSet();

function dropExpired() {
  for (const work of pending) {
    if (Date.now() - work.startedMs < AGE_MS_MAX) return;
    pending.delete(work);
  }
}

/** @param {unknown} value */
function track(value) {
  dropExpired();
  // A thenable, such as a query builder, may run again for each call of then().
  const promise = Promise.resolve(value);
  const work = { startedMs: Date.now() };
  const finish = () => pending.delete(work);
  pending.add(work);
  promise.then(finish, finish);
  return promise;
}

/**
 * Tracks the waitUntil calls of all contexts of this one's class.
 * @param {object} context
 */
export function trackContexts(context) {
  const prototype = Object.getPrototypeOf(context);
  const original = prototype.waitUntil;
  if (patched.has(prototype) || typeof original !== "function") return;
  patched.add(prototype);
  prototype.waitUntil = function waitUntil(/** @type {unknown} */ value) {
    return original.call(this, track(value));
  };
}

/** @param {unknown} value */
export function waitUntil(value) {
  return workers.waitUntil(track(value));
}

/** @param {WritableStreamDefaultWriter} writer */
async function report(writer) {
  for (;;) {
    dropExpired();
    await writer.write(new TextEncoder().encode(pending.size === 0 ? "idle\n" : "busy\n"));
    await scheduler.wait(REPORT_INTERVAL_MS);
  }
}

export const control = {
  /**
   * Starts the tracking. For /watch, also reports the state until the supervisor disconnects.
   * @param {Request} request
   * @param {unknown} _env
   * @param {object} context
   */
  fetch(request, _env, context) {
    trackContexts(context);
    if (!request.url.endsWith("/watch")) return new Response(null, { status: 204 });
    const { readable, writable } = new TransformStream();
    report(writable.getWriter()).catch(() => {});
    return new Response(readable);
  },
};
