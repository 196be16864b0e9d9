// env.KV for Deno and Bun: requests to the socket of the app's store, in the protocol of workerd.
const SOCKET = "PATH";
const client = globalThis.Deno?.createHttpClient({ proxy: { transport: "unix", path: SOCKET } });
const native = {
  /** `fields` alternates between header names and values. */
  askStore(method, url, fields, body) {
    const headers = new Headers();
    for (let index = 0; index < fields.length; index += 2) headers.append(fields[index], fields[index + 1]);
    return fetch(url, { method, body, headers, client, unix: SOCKET });
  },
};
const answered = (response) => response;
const text = (value) => String(value).toWellFormed();
const isStream = (value) => value instanceof ReadableStream;
const packed = (bytes) => bytes;
const utf8 = (value) => new TextEncoder().encode(value);
const fromUtf8 = (bytes) => new TextDecoder().decode(bytes);
const drain = async (stream) => new Uint8Array(await new Response(stream).arrayBuffer());
function bytesOf(value) {
  if (value instanceof ArrayBuffer) return new Uint8Array(value);
  return ArrayBuffer.isView(value) ? new Uint8Array(value.buffer, value.byteOffset, value.byteLength) : undefined;
}
