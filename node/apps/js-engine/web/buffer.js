// node:buffer: the part of Node's Buffer that programs for the web use.
import { bytesOf, joined, shared, text } from "smartnode:native";
import { utf8 } from "smartnode:text";

const letters = (bytes) => {
  let all = "";
  for (let at = 0; at < bytes.length; at += 8192) all += String.fromCharCode(...bytes.subarray(at, at + 8192));
  return all;
};
const codes = (value, mask) => Uint8Array.from(value, (letter) => letter.charCodeAt(0) & mask);

/** Accepts both alphabets of base64, and skips all other characters, as Node does. */
function fromBase64(value) {
  const plain = value.split("=")[0].replaceAll("-", "+").replaceAll("_", "/").replace(/[^A-Za-z0-9+/]/g, "");
  return Uint8Array.fromBase64(plain.length % 4 === 1 ? plain.slice(0, -1) : plain);
}

function fromUtf16(value) {
  const view = new DataView(new ArrayBuffer(value.length * 2));
  for (let at = 0; at < value.length; at += 1) view.setUint16(at * 2, value.charCodeAt(at), true);
  return new Uint8Array(view.buffer);
}

/** Encodings, each with the functions from text to bytes and back. */
const ENCODINGS = {
  utf8: [(value) => utf8(value), (bytes) => new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes)],
  hex: [(value) => Uint8Array.fromHex(/^([0-9a-f]{2})*/i.exec(value)[0]), (bytes) => bytes.toHex()],
  base64: [fromBase64, (bytes) => bytes.toBase64()],
  base64url: [fromBase64, (bytes) => bytes.toBase64({ alphabet: "base64url", omitPadding: true })],
  latin1: [(value) => codes(value, 0xff), letters],
  ascii: [(value) => codes(value, 0xff), (bytes) => letters(bytes.map((byte) => byte & 0x7f))],
  utf16le: [fromUtf16, (bytes) => letters(Uint16Array.from({ length: bytes.length >> 1 }, (_, at) => bytes[2 * at] | (bytes[2 * at + 1] << 8)))],
};
const ALIASES = { "utf-8": "utf8", binary: "latin1", ucs2: "utf16le", "ucs-2": "utf16le", "utf-16le": "utf16le" };

function encodingOf(name = "utf8") {
  const wanted = String(name).toLowerCase();
  const found = ENCODINGS[ALIASES[wanted] ?? wanted];
  if (found === undefined) throw new TypeError(`Unknown encoding: ${name}`);
  return found;
}

const isBytes = (value) => value instanceof Uint8Array;
const same = (bytes) => new Buffer(bytes.buffer, bytes.byteOffset, bytes.length);

class Buffer extends Uint8Array {
  static from(value, encoding, length) {
    if (typeof value === "string") return same(encodingOf(encoding)[0](value));
    if (value instanceof ArrayBuffer) return new Buffer(value, encoding, length);
    if (value?.type === "Buffer" && Array.isArray(value.data)) return Buffer.from(value.data);
    if (typeof value !== "object" || value === null) throw new TypeError("expected a string, bytes or an array of numbers");
    return same(Uint8Array.from(value, (byte) => byte & 0xff));
  }
  static alloc(length, fill, encoding) {
    const made = new Buffer(length);
    return fill === undefined ? made : made.fill(fill, 0, length, encoding);
  }
  static allocUnsafe(length) {
    return new Buffer(length);
  }
  static concat(list, length) {
    const whole = joined([...list, new Uint8Array(0)]);
    if (length === undefined || length === whole.length) return same(whole);
    const made = new Buffer(length);
    made.set(whole.subarray(0, length));
    return made;
  }
  static isBuffer(value) {
    return value instanceof Buffer;
  }
  static isEncoding(name) {
    const wanted = String(name).toLowerCase();
    return Object.hasOwn(ENCODINGS, ALIASES[wanted] ?? wanted);
  }
  static byteLength(value, encoding) {
    return typeof value === "string" ? encodingOf(encoding)[0](value).length : value.byteLength;
  }
  static compare(a, b) {
    const at = a.findIndex((byte, place) => byte !== b[place]);
    if (at < 0) return Math.sign(a.length - b.length);
    return at >= b.length || a[at] > b[at] ? 1 : -1;
  }

  toString(encoding, start = 0, end = this.length) {
    return encodingOf(encoding)[1](new Uint8Array(this.buffer, this.byteOffset, this.length).subarray(start, end));
  }
  toJSON() {
    return { type: "Buffer", data: [...this] };
  }
  equals(other) {
    return Buffer.compare(this, other) === 0;
  }
  compare(other) {
    return Buffer.compare(this, other);
  }
  slice(start, end) {
    return this.subarray(start, end);
  }
  copy(target, at = 0, start = 0, end = this.length) {
    const part = this.subarray(start, Math.min(end, start + target.length - at));
    target.set(part, at);
    return part.length;
  }
  write(value, at = 0, length = this.length - at, encoding = "utf8") {
    if (typeof at === "string") return this.write(value, 0, this.length, at);
    if (typeof length === "string") return this.write(value, at, this.length - at, length);
    return Buffer.from(text(value), encoding).copy(this, at, 0, length);
  }
  fill(value, start = 0, end = this.length, encoding = "utf8") {
    if (typeof value === "number") return super.fill(value, start, end);
    const bytes = typeof value === "string" ? encodingOf(encoding)[0](value) : value;
    for (let at = start; at < end; at += 1) this[at] = bytes.length === 0 ? 0 : bytes[(at - start) % bytes.length];
    return this;
  }
  indexOf(value, from = 0, encoding = "utf8") {
    if (typeof value === "number") return super.indexOf(value & 0xff, from);
    const wanted = isBytes(value) ? value : Buffer.from(value, encoding);
    for (let at = from; at + wanted.length <= this.length; at += 1) {
      if (wanted.every((byte, place) => this[at + place] === byte)) return at;
    }
    return -1;
  }
  includes(value, from, encoding) {
    return this.indexOf(value, from, encoding) >= 0;
  }
}

/** Methods that read and write numbers: readUInt32BE, writeDoubleLE and so on. */
const view = (buffer) => new DataView(buffer.buffer, buffer.byteOffset, buffer.length);
const KINDS = { UInt8: "Uint8", Int8: "Int8", UInt16: "Uint16", Int16: "Int16", UInt32: "Uint32", Int32: "Int32" };
const LARGE = { BigUInt64: "BigUint64", BigInt64: "BigInt64", Float: "Float32", Double: "Float64" };
for (const [name, kind] of Object.entries({ ...KINDS, ...LARGE })) {
  const size = Number(/\d+$/.exec(kind)[0]) / 8;
  for (const end of size === 1 ? [""] : ["BE", "LE"]) {
    const read = function (at = 0) {
      return view(this)[`get${kind}`](at, end === "LE");
    };
    const write = function (value, at = 0) {
      view(this)[`set${kind}`](at, value, end === "LE");
      return at + size;
    };
    for (const alias of new Set([name, name.replace("UInt", "Uint")])) {
      Object.defineProperty(Buffer.prototype, `read${alias}${end}`, { value: read, writable: true, configurable: true });
      Object.defineProperty(Buffer.prototype, `write${alias}${end}`, { value: write, writable: true, configurable: true });
    }
  }
}

// Programs tell buffers by this name from other objects.
Object.defineProperty(Buffer.prototype, Symbol.toStringTag, { value: "Uint8Array", configurable: true });

export const { Blob, File, atob, btoa } = globalThis;
const { Buffer: Shared, default: all } = shared("buffer", { Buffer, default: { Buffer, Blob, File, atob, btoa } });
export { Shared as Buffer };
export default all;
