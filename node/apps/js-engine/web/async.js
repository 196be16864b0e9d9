// node:async_hooks: values that follow a request through everything that it waits for.
//
// The engine does not tell what goes on after an await. So the bundler writes `await` as calls of `then` in apps that use this
// module (program/bundler.rs), and these calls are followed here.
import { publish, shared } from "smartnode:native";

const { apply } = Reflect;
const { then } = Promise.prototype;

/** The present value of each storage. A map is never changed, but replaced. */
let present = new Map();
const nothing = present;

/** Runs a function with these values. */
function within(values, run, self, given) {
  const before = present;
  present = values;
  try {
    return apply(run, self, given);
  } finally {
    present = before;
  }
}

/** A function that runs with the values of now. */
function kept(run) {
  if (typeof run !== "function" || present === nothing) return run;
  const values = present;
  return function (...given) {
    return within(values, run, this, given);
  };
}

/** Forgets the values of a request that was interrupted: not even `finally` has run then. */
export function reset() {
  present = nothing;
}

Object.defineProperty(Promise.prototype, "then", {
  value: function (fulfilled, rejected) {
    return apply(then, this, [kept(fulfilled), kept(rejected)]);
  },
  writable: true,
  enumerable: false,
  configurable: true,
});
const { queueMicrotask, setInterval, setTimeout } = globalThis;
publish({
  queueMicrotask: (run) => queueMicrotask(kept(run)),
  setInterval: (run, ...more) => setInterval(kept(run), ...more),
  setTimeout: (run, ...more) => setTimeout(kept(run), ...more),
});

const lacking = (name) => {
  throw new Error(`${name} of node:async_hooks is not supported; use run()`);
};

class AsyncLocalStorage {
  run(value, run, ...given) {
    return within(new Map(present).set(this, value), run, undefined, given);
  }
  exit(run, ...given) {
    const values = new Map(present);
    values.delete(this);
    return within(values, run, undefined, given);
  }
  getStore() {
    return present.get(this);
  }
  disable() {
    present = new Map(present);
    present.delete(this);
  }
  enterWith() {
    lacking("enterWith");
  }
  static bind(run) {
    return kept(run);
  }
  static snapshot() {
    return kept((run, ...given) => run(...given));
  }
}

class AsyncResource {
  #values = present;
  constructor(type) {
    this.type = type;
  }
  runInAsyncScope(run, self, ...given) {
    return within(this.#values, run, self, given);
  }
  bind(run) {
    return (...given) => this.runInAsyncScope(run, this, ...given);
  }
  emitDestroy() {
    return this;
  }
  static bind(run) {
    return kept(run);
  }
}

export const createHook = () => lacking("createHook");
export const executionAsyncId = () => lacking("executionAsyncId");
const own = { AsyncLocalStorage, AsyncResource, createHook, executionAsyncId };
const { default: all } = shared("async", { reset, default: own });
const { AsyncLocalStorage: Storage, AsyncResource: Resource } = all;
export { Storage as AsyncLocalStorage, Resource as AsyncResource };
export default all;
