// TextEncoder and TextDecoder.
import { bytesOf, joined, native, packed, part, publish, text } from "smartnode:native";

const LABELS = {
  "utf-8": ["utf-8", "utf8", "unicode-1-1-utf-8", "x-unicode20utf8"],
  "windows-1252": ["windows-1252", "latin1", "iso-8859-1", "ascii", "us-ascii", "l1", "cp1252"],
};
const BOM = "\uFEFF";

class TextEncoder {
  get encoding() {
    return "utf-8";
  }
  encode(value = "") {
    return new Uint8Array(native.encode(text(value)));
  }
  encodeInto(source, destination) {
    let read = 0;
    let written = 0;
    for (const character of String(source)) {
      const bytes = this.encode(character);
      if (written + bytes.length > destination.length) break;
      destination.set(bytes, written);
      written += bytes.length;
      read += character.length;
    }
    return { read, written };
  }
}

/** The number of bytes at the end that are an incomplete character. */
function begun(bytes) {
  for (let back = 1; back <= Math.min(3, bytes.length); back += 1) {
    const byte = bytes[bytes.length - back];
    if ((byte & 0xc0) === 0x80) continue;
    const length = byte >= 0xf0 ? 4 : byte >= 0xe0 ? 3 : byte >= 0xc0 ? 2 : 1;
    return length > back ? back : 0;
  }
  return 0;
}

class TextDecoder {
  #encoding;
  #fatal;
  #keepsMark;
  #rest = new Uint8Array(0);
  #isFirst = true;

  constructor(label = "utf-8", options = {}) {
    const wanted = String(label).trim().toLowerCase();
    const known = Object.entries(LABELS).find(([, labels]) => labels.includes(wanted));
    if (known === undefined) throw new RangeError(`unknown encoding ${JSON.stringify(label)}: expected utf-8 or latin1`);
    [this.#encoding] = known;
    this.#fatal = Boolean(options?.fatal);
    this.#keepsMark = Boolean(options?.ignoreBOM);
  }

  get encoding() {
    return this.#encoding;
  }
  get fatal() {
    return this.#fatal;
  }
  get ignoreBOM() {
    return this.#keepsMark;
  }

  decode(input = new Uint8Array(0), options = {}) {
    const given = bytesOf(input);
    if (given === undefined) throw new TypeError("decode() requires an ArrayBuffer, a typed array or a DataView");
    let bytes = this.#rest.length === 0 ? given : joined([this.#rest, given]);
    const goesOn = Boolean(options?.stream);
    const open = goesOn && this.#encoding === "utf-8" ? begun(bytes) : 0;
    this.#rest = bytes.slice(bytes.length - open);
    bytes = bytes.subarray(0, bytes.length - open);
    const decoded = bytes.length === 0 ? "" : native.decode(this.#encoding, packed(bytes), this.#fatal);
    const hasMark = this.#isFirst && !this.#keepsMark && decoded.startsWith(BOM);
    this.#isFirst = !goesOn || (this.#isFirst && decoded === "");
    return hasMark ? decoded.slice(1) : decoded;
  }
}

class TextEncoderStream {
  #transform;
  constructor() {
    const encoder = new TextEncoder();
    const { TransformStream } = part("streams");
    let half = "";
    this.#transform = new TransformStream({
      transform(chunk, controller) {
        let whole = half + String(chunk);
        half = /[\uD800-\uDBFF]$/.test(whole) ? whole.slice(-1) : "";
        whole = whole.slice(0, whole.length - half.length);
        if (whole !== "") controller.enqueue(encoder.encode(whole));
      },
      flush(controller) {
        if (half !== "") controller.enqueue(encoder.encode(half));
      },
    });
  }
  get encoding() {
    return "utf-8";
  }
  get readable() {
    return this.#transform.readable;
  }
  get writable() {
    return this.#transform.writable;
  }
}

class TextDecoderStream {
  #decoder;
  #transform;
  constructor(label, options) {
    const decoder = new TextDecoder(label, options);
    const { TransformStream } = part("streams");
    this.#decoder = decoder;
    this.#transform = new TransformStream({
      transform(chunk, controller) {
        const decoded = decoder.decode(chunk, { stream: true });
        if (decoded !== "") controller.enqueue(decoded);
      },
      flush(controller) {
        const decoded = decoder.decode();
        if (decoded !== "") controller.enqueue(decoded);
      },
    });
  }
  get encoding() {
    return this.#decoder.encoding;
  }
  get fatal() {
    return this.#decoder.fatal;
  }
  get ignoreBOM() {
    return this.#decoder.ignoreBOM;
  }
  get readable() {
    return this.#transform.readable;
  }
  get writable() {
    return this.#transform.writable;
  }
}

export const utf8 = (value) => new TextEncoder().encode(value);
export const fromUtf8 = (bytes) => new TextDecoder().decode(bytes);

publish({ TextEncoder, TextDecoder, TextEncoderStream, TextDecoderStream });
