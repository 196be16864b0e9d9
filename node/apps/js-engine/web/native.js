// The native functions (src/engine/native.rs). Apps never see them.
export const native = globalThis.smartnodeNative;
delete globalThis.smartnodeNative;

/** A string that can be encoded: lone surrogates are replaced. */
export const text = (value) => String(value).toWellFormed();

/** The bytes of an ArrayBuffer or of a view of one, not copied; undefined for anything else. */
export function bytesOf(value) {
  if (value instanceof Uint8Array) return value;
  if (value instanceof ArrayBuffer) return new Uint8Array(value);
  if (ArrayBuffer.isView(value)) return new Uint8Array(value.buffer, value.byteOffset, value.byteLength);
  return undefined;
}

/** Encodes bytes for the native functions, which take base64. */
export function packed(value) {
  const bytes = bytesOf(value);
  if (bytes === undefined) throw new TypeError("expected an ArrayBuffer, a typed array or a DataView");
  return bytes.toBase64();
}

export function joined(pieces) {
  if (pieces.length === 1) return pieces[0];
  const whole = new Uint8Array(pieces.reduce((length, piece) => length + piece.length, 0));
  let at = 0;
  for (const piece of pieces) {
    whole.set(piece, at);
    at += piece.length;
  }
  return whole;
}

/** Modules of the library that few apps need, by name. Each is loaded at its first use. */
const parts = { __proto__: null };
export const part = (name) => (parts[name] ??= native.load(`smartnode:${name}`));

/**
 * The exports of a module that apps import, too, and that may so be loaded twice: those of its first instance, by which values are
 * compared with `instanceof`.
 */
export const shared = (name, exports) => (parts[name] ??= exports);

/** Such a module, if it is loaded. */
export const loaded = (name) => parts[name];

/** Whether a value is an instance of a class in such a module. No instance exists before the module is loaded. */
export const isOf = (name, kind, value) => name in parts && value instanceof parts[name][kind];
export const isStream = (value) => isOf("streams", "ReadableStream", value);

/** Ends a stream of bytes, also for a reader that waits with a buffer of its own. */
export function close(controller) {
  controller.close();
  controller.byobRequest?.respond(0);
}

/** Makes classes and values global. Instances of a class show its name. */
export function publish(things) {
  for (const [name, value] of Object.entries(things)) {
    if (typeof value === "function" && value.prototype && !Object.hasOwn(value.prototype, Symbol.toStringTag)) {
      Object.defineProperty(value.prototype, Symbol.toStringTag, { value: name, configurable: true });
    }
    Object.defineProperty(globalThis, name, { value, writable: true, enumerable: false, configurable: true });
  }
}

/** Makes names of such a module global. Their first use loads the module. */
export function publishLater(name, names) {
  for (const one of names) {
    Object.defineProperty(globalThis, one, {
      get() {
        const value = part(name)[one];
        publish({ [one]: value });
        return value;
      },
      set: (value) => publish({ [one]: value }),
      enumerable: false,
      configurable: true,
    });
  }
}
