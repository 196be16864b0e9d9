// structuredClone.

const refused = (value) =>
  new DOMException(`${typeof value === "symbol" ? "a symbol" : `${value}`.slice(0, 80)} cannot be cloned`, "DataCloneError");

function view(value, seen) {
  const buffer = copy(value.buffer, seen);
  if (value instanceof DataView) return new DataView(buffer, value.byteOffset, value.byteLength);
  return new value.constructor(buffer, value.byteOffset, value.length);
}

function error(value, seen) {
  const known = [EvalError, RangeError, ReferenceError, SyntaxError, TypeError, URIError].find((kind) => value instanceof kind);
  const clone = new (known ?? Error)(value.message);
  seen.set(value, clone);
  clone.stack = String(value.stack ?? "");
  if (value.cause !== undefined) clone.cause = copy(value.cause, seen);
  return clone;
}

function copy(value, seen) {
  if (typeof value === "function" || typeof value === "symbol") throw refused(value);
  if (typeof value !== "object" || value === null) return value;
  if (seen.has(value)) return seen.get(value);
  const keep = (clone) => {
    seen.set(value, clone);
    return clone;
  };
  if (value instanceof Date) return keep(new Date(value.getTime()));
  if (value instanceof RegExp) return keep(new RegExp(value.source, value.flags));
  if (value instanceof ArrayBuffer) return keep(value.slice(0));
  if (ArrayBuffer.isView(value)) return keep(view(value, seen));
  if (value instanceof Error) return error(value, seen);
  if (value instanceof Boolean || value instanceof Number || value instanceof String) return keep(Object(value.valueOf()));
  if (value instanceof Map) {
    const clone = keep(new Map());
    for (const [key, item] of [...value]) clone.set(copy(key, seen), copy(item, seen));
    return clone;
  }
  if (value instanceof Set) {
    const clone = keep(new Set());
    for (const item of [...value]) clone.add(copy(item, seen));
    return clone;
  }
  if (value instanceof Promise || value instanceof WeakMap || value instanceof WeakSet || value instanceof WeakRef) {
    throw refused(value);
  }
  const clone = keep(Array.isArray(value) ? new Array(value.length) : {});
  for (const key of Object.keys(value)) clone[key] = copy(value[key], seen);
  return clone;
}

export function structuredClone(value, options = {}) {
  const seen = new Map();
  for (const buffer of options?.transfer ?? []) {
    if (!(buffer instanceof ArrayBuffer)) throw new DOMException("only an ArrayBuffer can be transferred", "DataCloneError");
    seen.set(buffer, buffer.transfer());
  }
  return copy(value, seen);
}
