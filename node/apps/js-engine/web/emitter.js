// node:events. EventEmitter is a function, not a class: older packages call it without `new`.
import { shared } from "smartnode:native";

const ERROR = Symbol("events.errorMonitor");
const listenersOf = (emitter, name) => emitter._events?.[name] ?? [];

function checked(listener) {
  if (typeof listener !== "function") throw new TypeError(`The "listener" argument must be of type function. Received ${typeof listener}`);
  return listener;
}

function EventEmitter() {
  EventEmitter.init.call(this);
}

EventEmitter.init = function () {
  if (this._events === undefined || this._events === Object.getPrototypeOf(this)._events) this._events = { __proto__: null };
};

function add(emitter, name, listener, isFirst) {
  checked(listener);
  EventEmitter.init.call(emitter);
  if (emitter._events.newListener !== undefined) emitter.emit("newListener", name, listener.listener ?? listener);
  const all = listenersOf(emitter, name);
  emitter._events[name] = isFirst ? [listener, ...all] : [...all, listener];
  return emitter;
}

/** A listener that removes itself before it is called. */
function onceOf(emitter, name, listener) {
  checked(listener);
  const once = function (...values) {
    emitter.removeListener(name, once);
    return Reflect.apply(listener, emitter, values);
  };
  once.listener = listener;
  return once;
}

Object.assign(EventEmitter.prototype, {
  on(name, listener) {
    return add(this, name, listener, false);
  },
  prependListener(name, listener) {
    return add(this, name, listener, true);
  },
  once(name, listener) {
    return this.on(name, onceOf(this, name, listener));
  },
  prependOnceListener(name, listener) {
    return this.prependListener(name, onceOf(this, name, listener));
  },
  removeListener(name, listener) {
    const all = listenersOf(this, name);
    const at = all.findLastIndex((one) => one === checked(listener) || one.listener === listener);
    if (at < 0) return this;
    const left = all.toSpliced(at, 1);
    if (left.length === 0) delete this._events[name];
    else this._events[name] = left;
    if (this._events.removeListener !== undefined) this.emit("removeListener", name, listener);
    return this;
  },
  removeAllListeners(name) {
    if (name === undefined) this._events = { __proto__: null };
    else if (this._events !== undefined) delete this._events[name];
    return this;
  },
  emit(name, ...values) {
    if (name === "error") {
      listenersOf(this, ERROR).forEach((listener) => Reflect.apply(listener, this, values));
      if (listenersOf(this, name).length === 0) {
        const [error] = values;
        throw error instanceof Error ? error : Object.assign(new Error(`Unhandled error. (${String(error)})`), { code: "ERR_UNHANDLED_ERROR", context: error });
      }
    }
    const all = listenersOf(this, name);
    for (const listener of all) Reflect.apply(listener, this, values);
    return all.length > 0;
  },
  listeners(name) {
    return listenersOf(this, name).map((listener) => listener.listener ?? listener);
  },
  rawListeners(name) {
    return [...listenersOf(this, name)];
  },
  listenerCount(name, listener) {
    const all = this.listeners(name);
    return listener === undefined ? all.length : all.filter((one) => one === listener).length;
  },
  eventNames() {
    return Reflect.ownKeys(this._events ?? {});
  },
  setMaxListeners(count) {
    this._maxListeners = count;
    return this;
  },
  getMaxListeners() {
    return this._maxListeners ?? EventEmitter.defaultMaxListeners;
  },
});
EventEmitter.prototype.addListener = EventEmitter.prototype.on;
EventEmitter.prototype.off = EventEmitter.prototype.removeListener;
for (const name of Object.keys(EventEmitter.prototype)) Object.defineProperty(EventEmitter.prototype, name, { enumerable: false });

/** Listens until the signal is aborted. `stop` takes the listeners away. */
function listen(emitter, listeners) {
  const isTarget = typeof emitter.addEventListener === "function";
  const [begin, end] = isTarget ? ["addEventListener", "removeEventListener"] : ["on", "removeListener"];
  for (const [name, listener] of listeners) emitter[begin](name, listener);
  return () => listeners.forEach(([name, listener]) => emitter[end](name, listener));
}

/** A promise for the values of the next event of this name. */
export function once(emitter, name, { signal } = {}) {
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const end = (settle) => (...values) => {
      stop();
      settle(values);
    };
    const listeners = [[name, end(resolve)]];
    if (name !== "error") listeners.push(["error", end(([error]) => reject(error))]);
    const stop = listen(emitter, listeners);
    signal?.addEventListener("abort", end(() => reject(signal.reason)), { once: true });
  });
}

/** The values of all events of this name, one after the other. */
export async function* on(emitter, name, { signal } = {}) {
  signal?.throwIfAborted();
  const waiting = [];
  let [wake, error] = [() => {}, undefined];
  const hear = (value) => {
    waiting.push(value);
    wake();
  };
  const fail = (reason) => {
    error = { reason };
    wake();
  };
  const stop = listen(emitter, [[name, (...values) => hear(values)], ["error", fail]]);
  signal?.addEventListener("abort", () => fail(signal.reason), { once: true });
  try {
    for (;;) {
      while (waiting.length > 0) yield waiting.shift();
      if (error !== undefined) throw error.reason;
      await new Promise((resolve) => {
        wake = resolve;
      });
    }
  } finally {
    stop();
  }
}

export const defaultMaxListeners = 10;
export const errorMonitor = ERROR;
export const listenerCount = (emitter, name) => emitter.listenerCount(name);
export const getEventListeners = (emitter, name) => emitter.listeners(name);
export const setMaxListeners = (count, ...emitters) => emitters.forEach((emitter) => emitter.setMaxListeners?.(count));
Object.assign(EventEmitter, { EventEmitter, once, on, defaultMaxListeners, errorMonitor, listenerCount, getEventListeners, setMaxListeners });
const { default: Shared } = shared("emitter", { default: EventEmitter });
export { Shared as EventEmitter };
export default Shared;
