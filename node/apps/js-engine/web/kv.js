// env.KV: a store that all instances of an app share, in the shape of Cloudflare's Workers KV.
import { bytesOf, isStream, native, packed, text } from "smartnode:native";
import { URLSearchParams } from "smartnode:url";
import { fromUtf8, utf8 } from "smartnode:text";
import { Response, drain } from "smartnode:http";
import { answered } from "smartnode:fetch";

const KEY_BYTES_MAX = 512;
const VALUE_BYTES_MAX = 25 << 20;
const KEYS_MAX = 100;
const METADATA = "cf-kv-metadata";
const NAMESPACE = "smartnode-namespace";

const READERS = {
  text: (response) => response.text(),
  json: (response) => response.json(),
  arrayBuffer: (response) => response.arrayBuffer(),
  // The value is read here: an unread one would hold its connection, of which there are few.
  stream: async (response) => new Response(await response.arrayBuffer()).body,
};

/** JSON as the value of a header: one character for each byte, and DEL is escaped, since headers must not contain it. */
const toHeader = (value) => {
  // The node stores only valid Unicode. JSON.stringify escapes a surrogate only if it has no partner.
  const wellFormed = JSON.stringify(value).replace(/(\\\\)|\\ud[89a-f]../g, (_, backslash) => backslash ?? "\\ufffd");
  const json = wellFormed.replaceAll("\x7f", "\\u007f");
  return Array.from(utf8(json), (byte) => String.fromCharCode(byte)).join("");
};
const fromHeader = (value) => fromUtf8(Uint8Array.from(value, (letter) => letter.charCodeAt(0)));

const refused = (method, status, words) => new Error(`KV ${method} failed: ${status} ${words}`);

/** The path of a key. */
function placeOf(method, name) {
  const key = text(name);
  if (key === "" || key === "." || key === "..") throw new TypeError(`invalid key ${JSON.stringify(key)}: must not be empty, "." or ".."`);
  const length = utf8(key).length;
  if (length > KEY_BYTES_MAX) throw refused(method, 414, `key length of ${length} bytes exceeds the limit of ${KEY_BYTES_MAX}`);
  return encodeURIComponent(key);
}

function readerOf(options) {
  const type = (typeof options === "string" ? options : options?.type) ?? "text";
  if (Object.hasOwn(READERS, type)) return READERS[type];
  throw new TypeError(`invalid type ${JSON.stringify(type)}: expected text, json, arrayBuffer or stream`);
}

async function bytesToKeep(value) {
  if (typeof value === "string") return utf8(value);
  if (isStream(value)) return drain(value);
  const bytes = bytesOf(value);
  if (bytes !== undefined) return bytes;
  throw new TypeError("a KV value must be a string, ArrayBuffer, ArrayBufferView or ReadableStream; use JSON.stringify() for other values");
}

/** Sends a request to the store. A missing key (404) is no error. */
async function ask(binding, method, place, headers = [], body = undefined) {
  const url = `http://kv/${place}`;
  const all = [NAMESPACE, encodeURIComponent(binding), ...headers];
  const response = await answered(native.askStore(method, url, all, body), `KV ${method}`, method, url);
  if (!response.ok && response.status !== 404) throw refused(method, response.status, await response.text());
  if (method !== "GET" || !response.ok) response.body?.cancel();
  return response;
}

async function many(keys, read) {
  if (keys.length > KEYS_MAX) throw refused("GET", 400, `request for ${keys.length} keys exceeds the limit of ${KEYS_MAX}`);
  return new Map(await Promise.all(keys.map(async (key) => [key, await read(key)])));
}

export class KVNamespace {
  #binding;
  #followsMiniflare;

  constructor(binding, followsMiniflare) {
    this.#binding = binding;
    this.#followsMiniflare = followsMiniflare;
  }

  async get(key, options) {
    if (Array.isArray(key)) return many(key, (one) => this.get(one, options));
    return (await this.getWithMetadata(key, options)).value;
  }

  async getWithMetadata(key, options) {
    const missing = () => ({ value: null, metadata: null, cacheStatus: null });
    if (!Array.isArray(key)) return (await this.#find(key, options)) ?? missing();
    return many(key, async (one) => (await this.#find(one, options)) ?? (this.#followsMiniflare ? null : missing()));
  }

  async #find(key, options) {
    const read = readerOf(options);
    const response = await ask(this.#binding, "GET", placeOf("GET", key));
    if (!response.ok) return null;
    const metadata = response.headers.get(METADATA);
    return {
      value: await read(response),
      metadata: metadata === null ? null : JSON.parse(fromHeader(metadata)),
      cacheStatus: null,
    };
  }

  async put(key, value, options) {
    const place = placeOf("PUT", key);
    const bytes = await bytesToKeep(value);
    if (bytes.length > VALUE_BYTES_MAX) {
      throw refused("PUT", 413, `value size of ${bytes.length} bytes exceeds the limit of ${VALUE_BYTES_MAX}`);
    }
    const { expiration, expirationTtl, metadata } = options ?? {};
    const query = new URLSearchParams();
    if (expiration !== undefined && expiration !== null) query.set("expiration", expiration);
    if (expirationTtl !== undefined && expirationTtl !== null) query.set("expiration_ttl", expirationTtl);
    const hasNone = metadata === undefined || metadata === null;
    const headers = hasNone ? [] : [METADATA, toHeader(metadata)];
    await ask(this.#binding, "PUT", `${place}?${query}`, headers, packed(bytes));
  }

  async delete(key) {
    await ask(this.#binding, "DELETE", placeOf("DELETE", key));
  }

  async list(options) {
    const { prefix, limit, cursor } = options ?? {};
    const query = new URLSearchParams();
    if (prefix) query.set("prefix", prefix);
    if (limit !== undefined && limit !== null) query.set("key_count_limit", limit);
    if (cursor) query.set("cursor", cursor);
    const listed = await (await ask(this.#binding, "GET", `?${query}`)).json();
    for (const key of listed.keys) {
      if (key.metadata !== undefined) key.metadata = JSON.parse(key.metadata);
    }
    return { ...listed, cacheStatus: null };
  }
}
