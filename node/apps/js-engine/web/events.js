// Events and abort signals.
import { publish } from "smartnode:native";
import { reportError } from "smartnode:console";
import { setTimeout } from "smartnode:timers";

let aim;
let isStopped;

class Event {
  #type;
  #init;
  #target = null;
  #prevented = false;
  #stopped = false;

  static {
    aim = (event, target) => {
      event.#target = target;
    };
    isStopped = (event) => event.#stopped;
  }

  constructor(type, init) {
    if (arguments.length === 0) throw new TypeError("the Event constructor requires a type");
    this.#type = String(type);
    this.#init = init ?? {};
    this.timeStamp = performance.now();
  }

  get type() {
    return this.#type;
  }
  get target() {
    return this.#target;
  }
  get currentTarget() {
    return this.#target;
  }
  get bubbles() {
    return Boolean(this.#init.bubbles);
  }
  get cancelable() {
    return Boolean(this.#init.cancelable);
  }
  get composed() {
    return Boolean(this.#init.composed);
  }
  get defaultPrevented() {
    return this.#prevented;
  }
  get isTrusted() {
    return false;
  }
  composedPath() {
    return this.#target === null ? [] : [this.#target];
  }
  preventDefault() {
    this.#prevented = this.cancelable;
  }
  stopPropagation() {}
  stopImmediatePropagation() {
    this.#stopped = true;
  }
}

class CustomEvent extends Event {
  #detail;
  constructor(type, init) {
    super(type, init);
    this.#detail = init?.detail ?? null;
  }
  get detail() {
    return this.#detail;
  }
}

class EventTarget {
  #listeners = new Map();

  addEventListener(type, listener, options) {
    const { once = false, signal } = typeof options === "object" && options !== null ? options : {};
    if (listener === null || listener === undefined || signal?.aborted) return;
    const list = this.#listeners.get(String(type)) ?? [];
    if (list.some((entry) => entry.listener === listener)) return;
    this.#listeners.set(String(type), [...list, { listener, once }]);
    signal?.addEventListener("abort", () => this.removeEventListener(type, listener), { once: true });
  }

  removeEventListener(type, listener) {
    const list = this.#listeners.get(String(type)) ?? [];
    this.#listeners.set(String(type), list.filter((entry) => entry.listener !== listener));
  }

  dispatchEvent(event) {
    if (!(event instanceof Event)) throw new TypeError("dispatchEvent() requires an Event");
    aim(event, this);
    for (const { listener, once } of this.#listeners.get(event.type) ?? []) {
      if (once) this.removeEventListener(event.type, listener);
      try {
        if (typeof listener === "function") listener.call(this, event);
        else listener.handleEvent(event);
      } catch (error) {
        reportError(error);
      }
      if (isStopped(event)) break;
    }
    return !event.defaultPrevented;
  }
}

let isOurs = false;
let makeSignal;
let abort;

class AbortSignal extends EventTarget {
  #aborted = false;
  #reason = undefined;
  #handler = null;

  static {
    makeSignal = () => {
      isOurs = true;
      try {
        return new AbortSignal();
      } finally {
        isOurs = false;
      }
    };
    abort = (signal, reason) => {
      if (signal.#aborted) return;
      signal.#aborted = true;
      signal.#reason = reason === undefined ? new DOMException("the operation was aborted", "AbortError") : reason;
      signal.dispatchEvent(new Event("abort"));
    };
  }

  constructor() {
    if (!isOurs) throw new TypeError("AbortSignal cannot be constructed directly; use an AbortController");
    super();
  }

  get aborted() {
    return this.#aborted;
  }
  get reason() {
    return this.#reason;
  }
  get onabort() {
    return this.#handler;
  }
  set onabort(handler) {
    if (this.#handler !== null) this.removeEventListener("abort", this.#handler);
    this.#handler = typeof handler === "function" ? handler : null;
    if (this.#handler !== null) this.addEventListener("abort", this.#handler);
  }
  throwIfAborted() {
    if (this.#aborted) throw this.#reason;
  }

  static abort(reason) {
    const signal = makeSignal();
    abort(signal, reason);
    return signal;
  }

  static timeout(delay) {
    const signal = makeSignal();
    setTimeout(() => abort(signal, new DOMException("the operation timed out", "TimeoutError")), delay);
    return signal;
  }

  static any(signals) {
    const all = [...signals];
    const signal = makeSignal();
    const done = all.find((one) => one.aborted);
    if (done) abort(signal, done.reason);
    else all.forEach((one) => one.addEventListener("abort", () => abort(signal, one.reason), { signal }));
    return signal;
  }
}

class AbortController {
  #signal = makeSignal();
  get signal() {
    return this.#signal;
  }
  abort(reason) {
    abort(this.#signal, reason);
  }
}

export { AbortController, AbortSignal, Event, EventTarget };
publish({ Event, CustomEvent, EventTarget, AbortSignal, AbortController });
