// Blob, File and FormData. Their content is in memory.
import { bytesOf, close, joined, native, packed, part, text } from "smartnode:native";
import { fromUtf8, utf8 } from "smartnode:text";

let contentOf;

class Blob {
  #bytes;
  #type;

  static {
    contentOf = (blob) => blob.#bytes;
  }

  constructor(parts = [], options = {}) {
    if (typeof parts !== "object" || typeof parts?.[Symbol.iterator] !== "function") {
      throw new TypeError("Blob parts must be an iterable object");
    }
    if (options !== null && typeof options !== "object" && typeof options !== "function") {
      throw new TypeError("Blob options must be an object");
    }
    const pieces = Array.from(parts, (part) => {
      if (part instanceof Blob) return part.#bytes;
      // Bytes are copied, since the app may change them later.
      return bytesOf(part)?.slice() ?? utf8(part);
    });
    this.#bytes = joined(pieces.length === 0 ? [new Uint8Array(0)] : pieces);
    const type = String(options?.type ?? "");
    this.#type = /^[\x20-\x7e]*$/.test(type) ? type.toLowerCase() : "";
  }

  get size() {
    return this.#bytes.length;
  }
  get type() {
    return this.#type;
  }
  slice(start = 0, end = this.size, type = "") {
    const part = new Blob([], { type });
    part.#bytes = this.#bytes.slice(start, end);
    return part;
  }
  async arrayBuffer() {
    return this.#bytes.slice().buffer;
  }
  async bytes() {
    return this.#bytes.slice();
  }
  async text() {
    return fromUtf8(this.#bytes);
  }
  stream() {
    return streamOf(this.#bytes);
  }
}

class File extends Blob {
  #name;
  #lastModified;
  constructor(parts, name, options = {}) {
    if (arguments.length < 2) throw new TypeError("the File constructor requires parts and a name");
    super(parts, options);
    this.#name = text(name);
    this.#lastModified = Number(options?.lastModified ?? Date.now());
  }
  get name() {
    return this.#name;
  }
  get lastModified() {
    return this.#lastModified;
  }
}

/** Most bytes that a stream copies at once. */
const PIECE_BYTES = 1 << 20;

/** A stream of bytes that are in memory. It gives copies, since its readers get the memory of each piece. */
export function streamOf(bytes) {
  const { ReadableStream } = part("streams");
  let at = 0;
  return new ReadableStream({
    type: "bytes",
    pull(controller) {
      const piece = bytes.slice(at, at + PIECE_BYTES);
      at += piece.length;
      if (piece.length > 0) controller.enqueue(piece);
      if (at >= bytes.length) close(controller);
    },
  });
}

const entry = (value, name) => {
  if (!(value instanceof Blob)) return text(value);
  if (value instanceof File && name === undefined) return value;
  return new File([value], name ?? "blob", { type: value.type });
};

class FormData {
  #entries = [];

  constructor(form) {
    if (form !== undefined) throw new TypeError("the FormData constructor takes no arguments; use append()");
  }

  append(name, value, fileName) {
    this.#entries.push([text(name), entry(value, fileName)]);
  }
  set(name, value, fileName) {
    const wanted = text(name);
    const at = this.#entries.findIndex(([key]) => key === wanted);
    const made = [wanted, entry(value, fileName)];
    this.#entries = this.#entries.filter(([key], place) => place <= at || key !== wanted);
    this.#entries.splice(at < 0 ? this.#entries.length : at, 1, made);
  }
  delete(name) {
    this.#entries = this.#entries.filter(([key]) => key !== text(name));
  }
  get(name) {
    return this.#entries.find(([key]) => key === text(name))?.[1] ?? null;
  }
  getAll(name) {
    return this.#entries.filter(([key]) => key === text(name)).map(([, value]) => value);
  }
  has(name) {
    return this.#entries.some(([key]) => key === text(name));
  }
  forEach(run, self) {
    for (const [name, value] of this) run.call(self, value, name, this);
  }
  *entries() {
    for (const [name, value] of this.#entries) yield [name, value];
  }
  *keys() {
    for (const [name] of this.#entries) yield name;
  }
  *values() {
    for (const [, value] of this.#entries) yield value;
  }
  [Symbol.iterator]() {
    return this.entries();
  }
}

const quoted = (name) => name.replace(/\r\n|\r|\n/g, "%0D%0A").replaceAll('"', "%22");

/** Encodes a form as the body of a request. Returns its type and its bytes. */
export function writeForm(form) {
  const boundary = `----smartnode${new Uint8Array(native.random(16)).toHex()}`;
  const pieces = [];
  for (const [name, value] of form) {
    const isFile = value instanceof Blob;
    const file = isFile ? `; filename="${quoted(value.name)}"\r\nContent-Type: ${value.type || "application/octet-stream"}` : "";
    pieces.push(utf8(`--${boundary}\r\nContent-Disposition: form-data; name="${quoted(name)}"${file}\r\n\r\n`));
    pieces.push(isFile ? contentOf(value) : utf8(value.replace(/\r\n|\r|\n/g, "\r\n")), utf8("\r\n"));
  }
  pieces.push(utf8(`--${boundary}--\r\n`));
  return [`multipart/form-data; boundary=${boundary}`, joined(pieces)];
}

/** Parses a form from a body. */
export function readForm(type, bytes) {
  const form = new FormData();
  if (/^application\/x-www-form-urlencoded/i.test(type)) {
    const flat = native.formRead(fromUtf8(bytes));
    for (let at = 0; at < flat.length; at += 2) form.append(flat[at], flat[at + 1]);
    return form;
  }
  const boundary = /^multipart\/form-data\s*;.*\bboundary=(?:"([^"]+)"|([^\s;]+))/i.exec(type);
  if (boundary === null) throw new TypeError(`cannot parse a body of type ${JSON.stringify(type)} as form data`);
  const parts = native.multipart(packed(bytes), boundary[1] ?? boundary[2]);
  if (parts === undefined) throw new TypeError("failed to parse the body as multipart form data");
  for (const [name, fileName, fileType, content] of parts) {
    if (fileName === undefined) form.append(name, fromUtf8(new Uint8Array(content)));
    else form.append(name, new File([content], fileName, { type: fileType }));
  }
  return form;
}

export { Blob, File, FormData, contentOf };
