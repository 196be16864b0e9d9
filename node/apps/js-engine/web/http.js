// Headers, Request and Response.
import { bytesOf, isOf, isStream, joined, part, publish, text } from "smartnode:native";
import { AbortController } from "smartnode:events";
import { URL, URLSearchParams } from "smartnode:url";
import { fromUtf8, utf8 } from "smartnode:text";

const TOKEN = /^[!#$%&'*+\-.^_`|~0-9A-Za-z]+$/;
/** Matches most header values: those without spaces. */
const PLAIN = /^[!-~]+$/;
const SPACES = /^[\t\n\r ]+|[\t\n\r ]+$/g;
const VALUE = /^[^\0\r\n\u0100-\uFFFF]*$/;
const REASON = /^[\t\x20-\x7e\x80-\xff]*$/;
const NORMAL = ["DELETE", "GET", "HEAD", "OPTIONS", "POST", "PUT"];
const FORBIDDEN = ["CONNECT", "TRACE", "TRACK"];
const WITHOUT_BODY = [101, 204, 205, 304];
const REDIRECTS = [301, 302, 303, 307, 308];
const TEXT = "text/plain;charset=UTF-8";
/** The key with which constructors skip the checks, since the values were checked before. */
const CHECKED = Symbol("checked");

/** Cache of header names: as apps write them, and in lower case. */
const names = new Map();
const NAMES_MAX = 500;

function headerName(name) {
  const known = names.get(name);
  if (known !== undefined) return known;
  const typed = String(name);
  if (!TOKEN.test(typed)) throw new TypeError(`invalid header name ${JSON.stringify(typed)}`);
  const lower = typed.toLowerCase();
  if (names.size < NAMES_MAX) names.set(typed, lower);
  return lower;
}

function headerValue(value) {
  const typed = String(value);
  if (PLAIN.test(typed)) return typed;
  const trimmed = typed.replace(SPACES, "");
  if (!VALUE.test(trimmed)) {
    throw new TypeError(`invalid header value ${JSON.stringify(trimmed)}: expected Latin-1 characters without line breaks`);
  }
  return trimmed;
}

/** Returns the names and values of headers, alternating. */
let flat;

class Headers {
  #flat = [];

  static {
    flat = (headers) => headers.#flat;
  }

  constructor(init, key) {
    if (init === undefined) return;
    if (key === CHECKED) {
      this.#flat = init;
      return;
    }
    if (typeof init !== "object" || init === null) throw new TypeError("headers must be an object or an array of pairs");
    if (init instanceof Headers) {
      this.#flat = [...init.#flat];
      return;
    }
    const pairs = typeof init[Symbol.iterator] === "function" ? init : Object.entries(init);
    for (const pair of pairs) {
      const both = [...pair];
      if (both.length !== 2) throw new TypeError("each header needs a name and a value");
      this.append(both[0], both[1]);
    }
  }

  append(name, value) {
    this.#flat.push(headerName(name), headerValue(value));
  }
  delete(name) {
    const wanted = headerName(name);
    for (let at = this.#flat.length - 2; at >= 0; at -= 2) if (this.#flat[at] === wanted) this.#flat.splice(at, 2);
  }
  get(name) {
    const values = this.#all(headerName(name));
    return values.length === 0 ? null : values.join(", ");
  }
  getSetCookie() {
    return this.#all("set-cookie");
  }
  has(name) {
    return this.#find(headerName(name)) >= 0;
  }
  set(name, value) {
    const [wanted, wanting] = [headerName(name), headerValue(value)];
    const first = this.#find(wanted);
    if (first < 0) {
      this.#flat.push(wanted, wanting);
      return;
    }
    this.#flat[first + 1] = wanting;
    for (let at = this.#flat.length - 2; at > first; at -= 2) if (this.#flat[at] === wanted) this.#flat.splice(at, 2);
  }
  forEach(run, self) {
    for (const [name, value] of this) run.call(self, value, name, this);
  }
  *entries() {
    const names = [...new Set(this.#flat.filter((_, at) => at % 2 === 0))].sort();
    for (const name of names) {
      if (name === "set-cookie") for (const cookie of this.getSetCookie()) yield [name, cookie];
      else yield [name, this.get(name)];
    }
  }
  *keys() {
    for (const [name] of this.entries()) yield name;
  }
  *values() {
    for (const [, value] of this.entries()) yield value;
  }
  [Symbol.iterator]() {
    return this.entries();
  }

  #find(name) {
    for (let at = 0; at < this.#flat.length; at += 2) if (this.#flat[at] === name) return at;
    return -1;
  }
  #all(name) {
    const values = [];
    for (let at = 0; at < this.#flat.length; at += 2) if (this.#flat[at] === name) values.push(this.#flat[at + 1]);
    return values;
  }
}

/** Whether a stream was read from, or cancelled: the streams of this library note that themselves. */
const isDisturbed = (value) => isStream(value) && value._disturbed;
const isLocked = (value) => isStream(value) && value.locked;

/** The content of a body (a string, bytes or a stream), and the content type that goes with it. */
function extract(init) {
  if (init === undefined || init === null) return [null, null];
  if (typeof init === "string") return [text(init), TEXT];
  if (isStream(init)) {
    if (isLocked(init) || isDisturbed(init)) throw new TypeError("the body stream is locked or has already been read");
    return [init, null];
  }
  if (isOf("blob", "Blob", init)) return [part("blob").contentOf(init), init.type === "" ? null : init.type];
  if (init instanceof URLSearchParams) return [init.toString(), "application/x-www-form-urlencoded;charset=UTF-8"];
  if (isOf("blob", "FormData", init)) return part("blob").writeForm(init).reverse();
  const bytes = bytesOf(init);
  return bytes === undefined ? [text(init), TEXT] : [bytes.slice(), null];
}

/** Reads a stream to its end, as bytes. */
export async function drain(stream) {
  const pieces = [];
  const reader = stream.getReader();
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return pieces.length === 0 ? new Uint8Array(0) : joined(pieces);
    pieces.push(pieceOf(value));
  }
}

/** Checks one piece of a body. */
export function pieceOf(value) {
  const bytes = bytesOf(value);
  if (bytes !== undefined) return bytes;
  const found = typeof value === "string" ? "a string" : `a value of type ${typeof value}`;
  throw new TypeError(`the body stream produced ${found} instead of bytes; pipe text through new TextEncoderStream()`);
}

let take;

/** The common part of Request and Response. */
class Body {
  #source;
  #stream = null;
  #isUsed = false;
  #headers;

  static {
    // Takes the content for sending: a string, bytes, a stream or null.
    take = (body) => {
      const content = body.#unread("to read it twice, call clone() first");
      body.#isUsed = body.#source !== null;
      return content;
    };
  }

  constructor(init, headers, key) {
    if (key === CHECKED) {
      this.#source = init;
      this.#headers = headers;
      return;
    }
    const [source, type] = extract(init);
    this.#source = source;
    this.#headers = new Headers(headers ?? undefined);
    if (type !== null && !this.#headers.has("content-type")) flat(this.#headers).push("content-type", type);
  }

  get headers() {
    return this.#headers;
  }
  get body() {
    if (this.#source === null) return null;
    if (isStream(this.#source)) return this.#source;
    if (this.#stream === null) {
      this.#stream = part("blob").streamOf(typeof this.#source === "string" ? utf8(this.#source) : this.#source);
      // The content was taken without a stream. What comes too late finds the stream being read.
      if (this.#isUsed) this.#stream.getReader();
    }
    return this.#stream;
  }
  get bodyUsed() {
    return this.#isUsed || Boolean(isDisturbed(this.#stream ?? this.#source));
  }

  #unread(advice) {
    const content = this.#stream ?? this.#source;
    if (this.bodyUsed || isLocked(content)) {
      throw new TypeError(`the body is locked or has already been read; ${advice}`);
    }
    return content;
  }

  async text() {
    const source = take(this);
    if (typeof source === "string") return source;
    return source === null ? "" : fromUtf8(await whole(source));
  }
  async json() {
    return JSON.parse(await this.text());
  }
  async bytes() {
    return whole(take(this));
  }
  async arrayBuffer() {
    const bytes = await whole(take(this));
    return bytes.length === bytes.buffer.byteLength ? bytes.buffer : bytes.slice().buffer;
  }
  async blob() {
    return new (part("blob").Blob)([await whole(take(this))], { type: this.#headers.get("content-type") ?? "" });
  }
  async formData() {
    return part("blob").readForm(this.#headers.get("content-type") ?? "", await whole(take(this)));
  }

  /** The content for a copy of this body. A stream is split in two. */
  copied() {
    const content = this.#unread("call clone() before reading it");
    if (!isStream(content)) return content;
    const [ours, theirs] = content.tee();
    this.#source = ours;
    this.#stream = null;
    return theirs;
  }
}

async function whole(source) {
  if (isStream(source)) return drain(source);
  return typeof source === "string" ? utf8(source) : (source ?? new Uint8Array(0));
}

const newSignal = () => new AbortController().signal;

/** `signal` and `cf` may be functions, which are called at the first use. */
class Request extends Body {
  #url;
  #method;
  #signal;
  #redirect;
  #cf;

  constructor(input, init, key) {
    if (key === CHECKED) {
      super(init.body, new Headers(init.headers, CHECKED), CHECKED);
      this.#url = input;
      this.#method = init.method;
      this.#signal = init.signal;
      this.#redirect = init.redirect;
      this.#cf = init.cf;
      return;
    }
    const from = input instanceof Request ? input : null;
    const given = init ?? {};
    const typed = String(given.method ?? from?.method ?? "GET");
    if (!TOKEN.test(typed) || FORBIDDEN.includes(typed.toUpperCase())) {
      throw new TypeError(`invalid method ${JSON.stringify(typed)}`);
    }
    const method = NORMAL.includes(typed.toUpperCase()) ? typed.toUpperCase() : typed;
    const url = from === null ? new URL(input).href : from.url;
    const isInherited = from !== null && (given.body ?? null) === null;
    const content = isInherited ? take(from) : (given.body ?? null);
    if (content !== null && (method === "GET" || method === "HEAD")) {
      throw new TypeError(`a request with method ${method} cannot have a body`);
    }
    const headers = given.headers ?? from?.headers;
    // An inherited body brings no content type: that is in the headers of the other request, unless others are given.
    if (isInherited) super(content, new Headers(headers), CHECKED);
    else super(content, headers);
    this.#url = url;
    this.#method = method;
    this.#cf = given.cf ?? (from === null ? undefined : () => from.cf);
    this.#signal = given.signal ?? (from === null ? newSignal : () => from.signal);
    this.#redirect = given.redirect ?? from?.redirect ?? "follow";
    if (!["follow", "manual", "error"].includes(this.#redirect)) {
      throw new TypeError(`invalid redirect ${JSON.stringify(this.#redirect)}: expected follow, manual or error`);
    }
  }

  get url() {
    return this.#url;
  }
  get method() {
    return this.#method;
  }
  get signal() {
    if (typeof this.#signal === "function") this.#signal = this.#signal();
    return this.#signal;
  }
  get redirect() {
    return this.#redirect;
  }
  get cf() {
    if (typeof this.#cf === "function") this.#cf = this.#cf(this);
    return this.#cf;
  }
  clone() {
    const { method, redirect } = this;
    const headers = [...flat(this.headers)];
    return new Request(this.#url, { method, headers, redirect, signal: () => this.signal, cf: () => this.cf, body: this.copied() }, CHECKED);
  }
}

/** A request from outside. Its address, headers and body (bytes or null) were checked by the native side. */
export const incoming = (url, parts) => new Request(url, parts, CHECKED);

const HERE = { url: "", redirected: false, type: "default" };
let received;
let isEncoded;

class Response extends Body {
  #status;
  #statusText;
  #webSocket;
  #isEncoded;
  #origin = HERE;

  static {
    // A response that was not made by the app: nothing of it is checked, and its headers stay as they are.
    received = (body, init, origin) => {
      const response = new Response(body, init, CHECKED);
      response.#origin = { ...HERE, ...origin };
      return response;
    };
    // Whether the app says that the body is in the encoding that its headers name.
    isEncoded = (response) => response.#isEncoded;
  }

  constructor(body = null, init, key) {
    if (key === CHECKED) {
      super(body, new Headers(init.headers), CHECKED);
      this.#status = init.status;
      this.#statusText = init.statusText ?? "";
      this.#webSocket = init.webSocket ?? null;
      this.#isEncoded = init.isEncoded ?? false;
      return;
    }
    const status = Math.trunc(Number(init?.status ?? 200));
    const webSocket = init?.webSocket ?? null;
    if (isOf("socket", "WebSocket", webSocket) ? status !== 101 : !(status >= 200 && status <= 599)) {
      throw new RangeError(`invalid status ${init.status}: expected 200 to 599, or 101 with a webSocket`);
    }
    const statusText = String(init?.statusText ?? "");
    if (statusText !== "" && !REASON.test(statusText)) throw new TypeError("invalid statusText");
    if (body !== null && WITHOUT_BODY.includes(status)) {
      throw new TypeError(`a response with status ${status} cannot have a body`);
    }
    const encodeBody = init?.encodeBody ?? "automatic";
    if (encodeBody !== "automatic" && encodeBody !== "manual") {
      throw new TypeError(`invalid encodeBody ${JSON.stringify(encodeBody)}: expected automatic or manual`);
    }
    super(body, init?.headers);
    this.#isEncoded = encodeBody === "manual";
    this.#status = status;
    this.#statusText = statusText;
    this.#webSocket = webSocket;
  }

  get status() {
    return this.#status;
  }
  get statusText() {
    return this.#statusText;
  }
  get webSocket() {
    return this.#webSocket;
  }
  get ok() {
    return this.#status >= 200 && this.#status <= 299;
  }
  get url() {
    return this.#origin.url;
  }
  get redirected() {
    return this.#origin.redirected;
  }
  get type() {
    return this.#origin.type;
  }
  clone() {
    const { status, statusText, headers } = this;
    return received(this.copied(), { status, statusText, headers, isEncoded: this.#isEncoded }, this.#origin);
  }

  static json(data, init = {}) {
    const json = JSON.stringify(data);
    if (json === undefined) throw new TypeError("the value is not JSON serializable");
    const headers = new Headers(init?.headers ?? undefined);
    if (!headers.has("content-type")) headers.set("content-type", "application/json");
    return new Response(json, { ...init, headers });
  }
  static redirect(url, status = 302) {
    if (!REDIRECTS.includes(status)) throw new RangeError(`invalid redirect status ${status}: expected one of ${REDIRECTS.join(", ")}`);
    return new Response(null, { status, headers: { location: new URL(url).href } });
  }
  static error() {
    return received(null, { status: 0 }, { type: "error" });
  }
}

export { Headers, Request, Response, WITHOUT_BODY, flat, isEncoded, received, take, whole };
publish({ Headers, Request, Response });
