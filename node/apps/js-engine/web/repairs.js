// Globals of the engine that differ from their standards.
import { publish } from "smartnode:native";

const clock = globalThis.performance;
/** The start of the app, in milliseconds since 1970. The engine counts from the start of the host. */
const timeOrigin = Date.now() - clock.now();
const performance = { timeOrigin, now: () => clock.now(), toJSON: () => ({ timeOrigin }) };

/** What weak references have shown since the present job has begun: until its end, they lead there. */
let shown = [];

function keep(target) {
  if (target === undefined) return target;
  if (shown.length === 0) {
    queueMicrotask(() => {
      shown = [];
    });
  }
  shown.push(target);
  return target;
}

const PlainRef = globalThis.WeakRef;

class WeakRef extends PlainRef {
  constructor(target) {
    super(target);
    keep(target);
  }
  deref() {
    return keep(super.deref());
  }
}

export { PlainRef };
publish({ performance, WeakRef });
