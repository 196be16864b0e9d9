// Compressed answers: those of others, which the app reads decompressed, and its own. An answer that it passes on unread
// stays as it is.
import { close, isStream, joined, native, packed, part } from "smartnode:native";
import { utf8 } from "smartnode:text";
import { flat, isEncoded, pieceOf } from "smartnode:http";

const GZIP = /^(x-)?gzip$/i;
const EMPTY = new Uint8Array(0);
/** Maps each decompressed stream to its compressed source. */
const sources = new WeakMap();
/** Streams in another encoding, which the app reads as they are. */
const foreign = new WeakSet();

/** Limits the accepted encodings of a request to gzip, the only one that can be decompressed here. */
export function accept(headers) {
  const given = headers.get("accept-encoding");
  if (given !== null) headers.set("accept-encoding", /\bgzip\b/i.test(given) ? "gzip" : "identity");
}

/** A stream of what `step` makes of each piece of another one, and of its end. */
function recoded(source, step) {
  const { ReadableStream } = part("streams");
  let reader = null;
  return new ReadableStream({
    type: "bytes",
    async pull(controller) {
      reader ??= source.getReader();
      for (let length = 0; length === 0; ) {
        const { done, value } = await reader.read();
        const made = step(done ? undefined : pieceOf(value));
        length = made.byteLength;
        if (length > 0) controller.enqueue(new Uint8Array(made));
        if (done) return close(controller);
      }
    },
    cancel: (reason) => (reader ?? source).cancel(reason),
  });
}

/** The content and the headers of an answer, decompressed for the app. */
export function restored(source, headers) {
  const coding = headers.find(([name]) => name === "content-encoding");
  if (coding === undefined) return [source, headers];
  if (!GZIP.test(coding[1])) {
    foreign.add(source);
    return [source, headers];
  }
  const step = native.coder("gzip", true);
  let hasBegun = false;
  const stream = recoded(source, (piece) => {
    hasBegun ||= piece?.length > 0;
    // An empty body is not even a gzip header.
    return hasBegun ? step(piece === undefined ? undefined : packed(piece)) : EMPTY;
  });
  sources.set(stream, source);
  return [stream, headers.filter(([name]) => name !== "content-encoding" && name !== "content-length")];
}

/** Compresses pieces, unless the first one shows that the app has done so itself. */
function compressor() {
  const step = native.coder("gzip", false);
  let isDone;
  return (piece) => {
    if (piece?.length > 0) isDone ??= piece[0] === 0x1f && (piece.length === 1 || piece[1] === 0x8b);
    if (isDone) return piece ?? EMPTY;
    return step(piece === undefined ? undefined : packed(piece));
  };
}

/**
 * What is sent of the app's answer: its content and its headers (names and values, alternating). The content becomes what its
 * header content-encoding says, as on Workers.
 */
export function outgoing(content, asked, response) {
  const headers = flat(response.headers);
  const coding = response.headers.get("content-encoding");
  if (coding === null) {
    const source = sources.get(content);
    const mayBePacked = /\bgzip\b/i.test(asked.get("accept-encoding")) && source?.locked === false;
    return mayBePacked ? [source, [...headers, "content-encoding", "gzip"]] : [content, headers];
  }
  if (content === null || isEncoded(response) || foreign.has(content)) return [content, headers];
  if (GZIP.test(coding)) {
    const step = compressor();
    if (isStream(content)) return [recoded(content, step), headers];
    const pieces = [typeof content === "string" ? utf8(content) : content, undefined].map(step);
    return [joined(pieces.map((piece) => new Uint8Array(piece))), headers];
  }
  // A string is not compressed yet, and there is no other encoding here: it is sent as it is.
  const isPlain = typeof content === "string";
  return [content, isPlain ? headers.filter((_, at) => headers[at - (at % 2)] !== "content-encoding") : headers];
}
