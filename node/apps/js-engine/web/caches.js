// caches: answers that an instance of the app keeps in memory until it restarts.
import { native } from "smartnode:native";
import { Request, Response } from "smartnode:http";

/** Seconds for which an answer is cached that does not say for how long. */
const USUAL_AGE = 7200;

/** The answers of all caches, oldest first. The oldest are removed when new ones need the memory. */
const answers = new Map();
let bytesKept = 0;

function forget(place) {
  bytesKept -= answers.get(place)?.body.length ?? 0;
  return answers.delete(place);
}

/** Seconds for which a shared cache may use an answer (RFC 9111). */
function age(headers) {
  const control = (headers.get("cache-control") ?? "").toLowerCase();
  if (/\b(no-store|no-cache|private)\b/.test(control) || headers.has("set-cookie")) return 0;
  const told = /\bs-maxage="?(\d+)/.exec(control) ?? /\bmax-age="?(\d+)/.exec(control);
  if (told !== null) return Number(told[1]);
  const expires = headers.get("expires");
  return expires === null ? USUAL_AGE : (Date.parse(expires) - Date.now()) / 1000 || 0;
}

class Cache {
  #name;
  constructor(name) {
    this.#name = name;
  }

  #place(asked, options) {
    const { method, url } = asked instanceof Request ? asked : new Request(asked);
    return method === "GET" || options?.ignoreMethod ? `${this.#name} ${url.split("#")[0]}` : null;
  }

  async match(asked, options) {
    const place = this.#place(asked, options);
    const found = answers.get(place);
    if (found === undefined) return undefined;
    if (found.until <= Date.now()) {
      forget(place);
      return undefined;
    }
    const { status, statusText, headers, body } = found;
    const response = new Response(body.length === 0 ? null : body, { status, statusText, headers });
    response.headers.set("cf-cache-status", "HIT");
    return response;
  }

  async put(asked, response) {
    const place = this.#place(asked);
    if (place === null) throw new TypeError("only responses to GET requests can be cached");
    if (response.status === 206 || response.headers.get("vary")?.includes("*")) {
      throw new TypeError("cannot cache a partial response or a response with Vary: *");
    }
    const { status, statusText } = response;
    const headers = [...response.headers];
    const until = Date.now() + age(response.headers) * 1000;
    const body = await response.bytes();
    if (until <= Date.now() || body.length > native.cacheBytes) return;
    forget(place);
    answers.set(place, { status, statusText, headers, body, until });
    bytesKept += body.length;
    for (const oldest of answers.keys()) {
      if (bytesKept <= native.cacheBytes) break;
      forget(oldest);
    }
  }

  async delete(asked, options) {
    return forget(this.#place(asked, options));
  }
}

const caches = { default: new Cache(""), open: async (name) => new Cache(encodeURIComponent(name)) };

export { Cache, caches };
