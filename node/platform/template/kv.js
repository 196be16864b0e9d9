// env.KV for Deno and Bun: requests to the socket of the app's store, in the protocol of workerd.
const SOCKET = "PATH";
const client = globalThis.Deno?.createHttpClient({ proxy: { transport: "unix", path: SOCKET } });
const native = {
  askStore: (method, url, [name, value], body) =>
    fetch(url, { method, body, headers: name === undefined ? {} : { [name]: value }, client, unix: SOCKET }),
};
const answered = (response) => response;
const text = (value) => String(value).toWellFormed();
const packed = (bytes) => bytes;
const utf8 = (value) => new TextEncoder().encode(value);
const fromUtf8 = (bytes) => new TextDecoder().decode(bytes);
const drain = async (stream) => new Uint8Array(await new Response(stream).arrayBuffer());
function bytesOf(value) {
  if (value instanceof ArrayBuffer) return new Uint8Array(value);
  return ArrayBuffer.isView(value) ? new Uint8Array(value.buffer, value.byteOffset, value.byteLength) : undefined;
}
