// setTimeout and setInterval. The native side keeps the times. Timers end with the request that has set them.
import { native, publish } from "smartnode:native";
import { reportError } from "smartnode:console";

const DELAY_MAX = 2 ** 31 - 1;
const timers = new Map();
let last = 0;

function begin(run, delay, values, repeats) {
  if (typeof run !== "function") throw new TypeError("the timer callback must be a function");
  const wait = Math.min(Math.max(Math.trunc(Number(delay)) || 0, repeats ? 1 : 0), DELAY_MAX);
  last += 1;
  native.timer(last, wait);
  timers.set(last, { run, values, repeats, wait });
  return last;
}

function end(id) {
  if (timers.delete(id)) native.clear(id);
}

/** Calls the function of a timer that is due. */
export function fire(id) {
  const timer = timers.get(id);
  if (timer === undefined) return;
  if (timer.repeats) native.timer(id, timer.wait);
  else timers.delete(id);
  try {
    timer.run(...timer.values);
  } catch (error) {
    reportError(error);
  }
}

/** Forgets timers that ended with their request. */
export const forget = (ids) => ids.forEach((id) => timers.delete(id));

export const setTimeout = (run, delay = 0, ...values) => begin(run, delay, values, false);

publish({
  setTimeout,
  setInterval: (run, delay = 0, ...values) => begin(run, delay, values, true),
  clearTimeout: end,
  clearInterval: end,
});
