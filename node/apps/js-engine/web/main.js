// Passes events from the native side to the app, and the app's answers back.
import { isStream, loaded, native, packed, part, publish, publishLater, text } from "smartnode:native";
import { renew } from "smartnode:anchors";
import { PlainRef } from "smartnode:repairs";
import "smartnode:intl";
import { describe, reportError, show } from "smartnode:console";
import * as timers from "smartnode:timers";
import { AbortController } from "smartnode:events";
import "smartnode:url";
import "smartnode:text";
import { Response, flat, incoming, pieceOf, take } from "smartnode:http";
import { outgoing } from "smartnode:coding";
import { aboutClient, introduce, stand } from "smartnode:edge";
import * as calls from "smartnode:fetch";

publishLater("streams", [
  "ByteLengthQueuingStrategy",
  "CountQueuingStrategy",
  "ReadableByteStreamController",
  "ReadableStream",
  "ReadableStreamBYOBReader",
  "ReadableStreamBYOBRequest",
  "ReadableStreamDefaultController",
  "ReadableStreamDefaultReader",
  "TransformStream",
  "TransformStreamDefaultController",
  "WritableStream",
  "WritableStreamDefaultController",
  "WritableStreamDefaultWriter",
]);
publishLater("pattern", ["URLPattern"]);
publishLater("blob", ["Blob", "File", "FormData"]);
publishLater("buffer", ["Buffer"]);
publishLater("socket", ["CloseEvent", "MessageEvent", "WebSocket", "WebSocketPair"]);
publishLater("html", ["HTMLRewriter"]);
publishLater("crypto", ["CryptoKey", "crypto"]);
publishLater("clone", ["structuredClone"]);
publishLater("compression", ["CompressionStream", "DecompressionStream"]);
publishLater("caches", ["Cache", "caches"]);
publish({ self: globalThis, navigator: Object.freeze({ userAgent: "smartnode", language: "en", hardwareConcurrency: 1 }) });

/** The requests in progress, by the numbers that the native side gives them. */
const running = new Map();
const rejected = new Map();
let app;
let env;

/** Takes the exports of the app's main module, and creates its environment. */
function start(exports, environment) {
  app = exports.default;
  const { namespaces, databases, vars, variables, followsMiniflare } = JSON.parse(environment);
  const stores = [
    ...namespaces.map((name) => [name, new (part("kv").KVNamespace)(name, followsMiniflare)]),
    ...databases.map((name) => [name, new (part("database").D1Database)(name)]),
  ];
  env = { ...Object.fromEntries(stores), ...vars, ...variables };
  stand(running, env.ORIGIN);
  const can = (name) => typeof app?.[name] === "function";
  if (!can("fetch") && !can("scheduled")) {
    throw new TypeError("the main module has no default export with a fetch() or scheduled() handler; add export default { async fetch(request, env, ctx) { ... } }");
  }
}

/** Repairs what an interrupted request may have left: nothing of it runs after an exceeded limit, not even `finally`. */
function repair() {
  renew();
  loaded("async")?.reset();
}

function begin(id, life) {
  repair();
  const one = { controller: null, isGone: false, waits: [], reader: null, taken: null, life: new PlainRef(life) };
  running.set(id, one);
  const ctx = {
    waitUntil: (promise) => {
      one.waits.push(Promise.resolve(promise).catch(reportError));
    },
    passThroughOnException: () => {},
    props: {},
  };
  return [one, ctx];
}

/** The signal that tells the app when the client is gone. It is created at the first use. */
function signalOf(one) {
  one.controller ??= new AbortController();
  if (one.isGone) one.controller.abort();
  return one.controller.signal;
}

/**
 * A getter of that signal. A closure that is made inside of an async function keeps the whole call of it alive, so that
 * `lost` would never find it gone.
 */
const signalFor = (one) => () => signalOf(one);

/** Sends a body in pieces. Each piece waits until the previous one was taken. */
async function send(id, one, stream) {
  one.reader = stream.getReader();
  for (;;) {
    const { done, value } = await one.reader.read();
    if (done || !running.has(id)) break;
    const bytes = pieceOf(value);
    if (bytes.length === 0) continue;
    await new Promise((taken) => {
      one.taken = taken;
      native.piece(id, packed(bytes));
    });
  }
  native.finish(id, undefined);
}

async function request(id, method, url, headers, body) {
  // Only this function has it, so it is gone when nothing can continue the function.
  const life = {};
  const [one, ctx] = begin(id, life);
  let isAnswered = false;
  try {
    if (typeof app.fetch !== "function") throw new TypeError("cannot handle the request: the main module has no fetch() handler");
    const asked = incoming(url, {
      method,
      headers: introduce(headers),
      body: body === undefined ? null : new Uint8Array(body),
      signal: signalFor(one),
      // As on Workers, redirections are left to the client.
      redirect: "manual",
      cf: aboutClient,
    });
    one.asked = asked;
    const response = await app.fetch(asked, env, ctx);
    if (!(response instanceof Response)) {
      throw new TypeError(`fetch must return a Response, but returned ${show(response, 1)}`);
    }
    if (response.webSocket !== null) {
      await part("socket").lead(response.webSocket, () => native.upgrade(id, flat(response.headers)));
      return await settle(id, one);
    }
    if (response.type === "error") throw new TypeError("fetch returned Response.error(), which represents a network error");
    const [content, head] = outgoing(take(response), asked.headers, response);
    if (isStream(content)) {
      native.respond(id, response.status, head, undefined, undefined);
      isAnswered = true;
      await send(id, one, content);
    } else if (content === null || typeof content === "string") {
      native.respond(id, response.status, head, content ?? "", undefined);
    } else {
      native.respond(id, response.status, head, undefined, packed(content));
    }
  } catch (error) {
    if (isAnswered) native.finish(id, text(describe(error)));
    else native.fail(id, text(describe(error)), error === null);
  }
  if (one.waits.length === 0) end(id);
  else await settle(id, one);
}

async function scheduled(id, cron, scheduledTime) {
  const life = {};
  const [one, ctx] = begin(id, life);
  try {
    if (typeof app.scheduled !== "function") throw new TypeError("the main module has no scheduled() handler");
    await app.scheduled({ type: "scheduled", cron, scheduledTime, noRetry: () => {} }, env, ctx);
    native.respond(id, 200, [], "", undefined);
  } catch (error) {
    native.fail(id, text(describe(error)), error === null);
  }
  await settle(id, one);
}

/** Waits for the promises that were given to waitUntil, and for those that are added meanwhile. */
async function settle(id, one) {
  for (let seen = 0; seen < one.waits.length; ) {
    seen = one.waits.length;
    await Promise.all(one.waits);
  }
  end(id);
}

/** Ends a request and everything that it has begun. */
function end(id) {
  repair();
  if (!running.delete(id)) return;
  const begun = native.done(id);
  if (begun === undefined) return;
  const [ended, dropped] = begun;
  timers.forget(ended);
  calls.forget(dropped);
  loaded("socket")?.forget(dropped);
}

/** Fails a request that waits for a promise which nothing can settle any more. */
function lost(id) {
  const one = running.get(id);
  if (one === undefined || one.life.deref() !== undefined) return;
  native.fail(id, "the handler is waiting for a promise that will never settle", false);
  settle(id, one);
}

/** Handles a client that is gone. */
function gone(id) {
  const one = running.get(id);
  if (one === undefined) return;
  one.isGone = true;
  one.controller?.abort();
  one.reader?.cancel().catch(() => {});
  one.taken?.();
}

/** Notes a promise that was rejected without a handler, or that got one afterwards. */
function reject(promise, reason, isHandled) {
  if (isHandled) rejected.delete(promise);
  else rejected.set(promise, reason);
}

/** Logs the rejected promises that still have no handler. */
function report() {
  const reasons = [...rejected.values()];
  rejected.clear();
  reasons.forEach(reportError);
}

const taken = (id) => running.get(id)?.taken?.();

export const on = {
  describe,
  start,
  request,
  scheduled,
  end,
  lost,
  gone,
  taken,
  reject,
  report,
  fire: timers.fire,
  head: calls.head,
  piece: calls.piece,
  fail: calls.fail,
  found: calls.found,
  heard: (...all) => part("socket").heard(...all),
  ended: (...all) => part("socket").ended(...all),
};
