// fetch. The native side carries requests out, within the limits of the app's request that sends them.
import { close, native, packed, part, publish } from "smartnode:native";
import { Headers, Request, WITHOUT_BODY, flat, received, take, whole } from "smartnode:http";
import { accept, restored } from "smartnode:coding";
import { led, returned } from "smartnode:edge";

const calls = new Map();

function body(id, call) {
  const { ReadableStream } = part("streams");
  return new ReadableStream({
    type: "bytes",
    start(controller) {
      call.controller = controller;
    },
    pull() {
      native.more(id);
      return new Promise((resolve) => {
        call.pulled = resolve;
      });
    },
    cancel() {
      end(id);
    },
  });
}

function end(id) {
  if (calls.delete(id)) native.cancel(id);
}

/** Handles the head of an answer. */
export function head(id, status, statusText, url, headers) {
  const call = calls.get(id);
  if (call === undefined) return;
  const pairs = Array.from({ length: headers.length / 2 }, (_, at) => [headers[2 * at], headers[2 * at + 1]]);
  const isEmpty = call.method === "HEAD" || WITHOUT_BODY.includes(status);
  if (isEmpty) end(id);
  const origin = { url, redirected: url !== call.url, type: "basic" };
  const webSocket = status === 101 ? part("socket").opened(id) : null;
  const [content, left] = isEmpty ? [null, pairs] : restored(body(id, call), pairs);
  call.resolve(received(content, { status, statusText, headers: left, webSocket }, origin));
}

/** Handles a piece of an answer's body, or its end. */
export function piece(id, content) {
  const call = calls.get(id);
  if (call === undefined) return;
  if (content === undefined) {
    calls.delete(id);
    close(call.controller);
  } else if (content.byteLength === 0) {
    native.more(id);
    return;
  } else {
    call.controller.enqueue(new Uint8Array(content));
  }
  call.pulled();
}

/** Handles a failed or expired request. */
export function fail(id, reason) {
  const call = calls.get(id);
  if (call === undefined) return;
  calls.delete(id);
  const error = typeof reason === "string" ? new TypeError(`${call.what} failed: ${reason}`) : reason;
  call.controller?.error(error);
  call.pulled?.();
  call.reject(error);
}

/** Handles an answer that is a single text. */
export function found(id, words) {
  const call = calls.get(id);
  calls.delete(id);
  call?.resolve(words);
}

/** Forgets calls that ended with their request. */
export const forget = (ids) => ids.forEach((id) => calls.delete(id));

/** Waits for the answer to a request that the native side carries out; `what` names the request in errors. */
export function answered(id, what, method, url) {
  return new Promise((resolve, reject) => {
    calls.set(id, { what, method, url, resolve, reject });
  });
}

export async function fetch(input, init) {
  const request = new Request(input, init);
  const { method, signal, redirect } = request;
  signal.throwIfAborted();
  const headers = new Headers(request.headers);
  accept(headers);
  const wanted = request.url.split("#")[0];
  const url = led(wanted, headers);
  const content = take(request);
  const bytes = content === null ? undefined : packed(await whole(content));
  if (headers.get("upgrade")?.toLowerCase() === "websocket") {
    headers.set("sec-websocket-key", new Uint8Array(native.random(16)).toBase64());
  }
  const id = native.fetch(method, url, flat(headers), bytes, redirect);
  const stop = () => {
    native.cancel(id);
    fail(id, signal.reason);
  };
  signal.addEventListener("abort", stop, { once: true });
  return returned(await answered(id, "fetch", method, url), url, wanted);
}

publish({ fetch });
