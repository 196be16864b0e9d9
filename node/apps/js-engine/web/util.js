// node:util: what packages for the web use of it.
import { format as formatted, show } from "smartnode:console";

const CUSTOM = Symbol.for("nodejs.util.promisify.custom");

/** A function that returns a promise, made of one that takes a callback at its end. */
export function promisify(run) {
  if (typeof run !== "function") throw new TypeError('The "original" argument must be of type function');
  if (typeof run[CUSTOM] === "function") return run[CUSTOM];
  return function (...values) {
    return new Promise((resolve, reject) => {
      Reflect.apply(run, this, [...values, (error, value) => (error ? reject(error) : resolve(value))]);
    });
  };
}
promisify.custom = CUSTOM;

/** The reverse of promisify. */
export function callbackify(run) {
  return function (...values) {
    const done = values.pop();
    const settle = (...answer) => queueMicrotask(() => done(...answer));
    Reflect.apply(run, this, values).then((value) => settle(null, value), (error) => settle(error ?? new Error("rejected without a reason")));
  };
}

export function inherits(kind, parent) {
  Object.defineProperty(kind, "super_", { value: parent, writable: true, configurable: true });
  Object.setPrototypeOf(kind.prototype, parent.prototype);
}

/** The function itself, with a warning at its first call. */
export function deprecate(run, words) {
  let isTold = false;
  return function (...values) {
    if (!isTold) console.warn(`deprecated: ${words}`);
    isTold = true;
    return new.target ? Reflect.construct(run, values, new.target) : Reflect.apply(run, this, values);
  };
}

export const format = (...values) => formatted(values);
const quoted = (text) => (text.includes("'") ? JSON.stringify(text) : `'${text}'`);
export const inspect = (value) => (typeof value === "string" ? quoted(value) : show(value));
inspect.custom = Symbol.for("nodejs.util.inspect.custom");
export const debuglog = () => Object.assign(() => {}, { enabled: false });
export const debug = debuglog;
export const stripVTControlCharacters = (text) => String(text).replace(/\u001b\[[0-9;?]*[ -/]*[@-~]/g, "");
export const toUSVString = (text) => String(text).toWellFormed();

const tag = (value) => Object.prototype.toString.call(value).slice(8, -1);
const isA = (kind) => (value) => value instanceof kind;
const isView = (name) => (value) => ArrayBuffer.isView(value) && value[Symbol.toStringTag] === name;
const VIEWS = ["Int8Array", "Uint8Array", "Uint8ClampedArray", "Int16Array", "Uint16Array", "Int32Array", "Uint32Array", "Float32Array", "Float64Array", "BigInt64Array", "BigUint64Array"];
const KINDS = { isDate: Date, isRegExp: RegExp, isMap: Map, isSet: Set, isWeakMap: WeakMap, isWeakSet: WeakSet, isPromise: Promise, isArrayBuffer: ArrayBuffer, isNativeError: Error, isDataView: DataView };
export const types = {
  ...Object.fromEntries(Object.entries(KINDS).map(([name, kind]) => [name, isA(kind)])),
  ...Object.fromEntries(VIEWS.map((name) => [`is${name}`, isView(name)])),
  isAnyArrayBuffer: (value) => value instanceof ArrayBuffer || value instanceof SharedArrayBuffer,
  isArrayBufferView: (value) => ArrayBuffer.isView(value),
  isTypedArray: (value) => ArrayBuffer.isView(value) && !(value instanceof DataView),
  isAsyncFunction: (value) => ["AsyncFunction", "AsyncGeneratorFunction"].includes(tag(value)),
  isGeneratorFunction: (value) => ["GeneratorFunction", "AsyncGeneratorFunction"].includes(tag(value)),
  isGeneratorObject: (value) => tag(value) === "Generator",
  isBoxedPrimitive: (value) => typeof value === "object" && ["Number", "String", "Boolean", "BigInt", "Symbol"].includes(tag(value)),
};

const itemsOf = (value) => (value instanceof Map || value instanceof Set ? [...value] : []);

/** Whether two values have the same kind and content. */
export function isDeepStrictEqual(one, other, seen = new Map()) {
  if (Object.is(one, other)) return true;
  if (typeof one !== "object" || typeof other !== "object" || one === null || other === null) return false;
  if (Object.getPrototypeOf(one) !== Object.getPrototypeOf(other)) return false;
  if (seen.get(one) === other) return true;
  seen.set(one, other);
  if (one instanceof Date || types.isBoxedPrimitive(one)) {
    if (!Object.is(one.valueOf(), other.valueOf())) return false;
  }
  if (one instanceof RegExp && String(one) !== String(other)) return false;
  if (one instanceof Error && (one.message !== other.message || one.name !== other.name)) return false;
  const [items, others] = [itemsOf(one), itemsOf(other)];
  if (items.length !== others.length) return false;
  // The order of sets and maps does not count.
  const isThere = (item) => others.some((two) => isDeepStrictEqual(item, two, new Map(seen)));
  if (!items.every(isThere)) return false;
  const keys = Reflect.ownKeys(one).filter((key) => Object.prototype.propertyIsEnumerable.call(one, key));
  const count = Reflect.ownKeys(other).filter((key) => Object.prototype.propertyIsEnumerable.call(other, key)).length;
  return keys.length === count && keys.every((key) => Object.hasOwn(other, key) && isDeepStrictEqual(one[key], other[key], seen));
}

const { isArray } = Array;
const { TextDecoder, TextEncoder } = globalThis;
export { TextDecoder, TextEncoder, isArray };
export default {
  TextDecoder, TextEncoder, callbackify, debug, debuglog, deprecate, format, inherits, inspect, isArray, isDeepStrictEqual, promisify,
  stripVTControlCharacters, toUSVString, types,
};
