// The rate limit binding. All requests of an instance run in one isolate, so the counters are shared between them.

/** A window remembers at least this many of the most recently used keys, and at most twice as many. */
const KEYS_MAX = 50_000;
/** Longer keys are replaced with a digest, to bound the memory of a window. */
const KEY_LENGTH_MAX = 64;
const DELTA_MAX = 2 ** 32 - 1;

/** @type {Map<string, { number: number, recent: Map<string, number>, older: Map<string, number> }>} */
const windows = new Map();

/** Windows start at multiples of the period, as in Miniflare. */
function currentWindow(namespace, period) {
  const [name, number] = [`${period} ${namespace}`, Math.floor(Date.now() / 1000 / period)];
  if (windows.get(name)?.number !== number) windows.set(name, { number, recent: new Map(), older: new Map() });
  return windows.get(name);
}

async function shorten(key) {
  if (key.length <= KEY_LENGTH_MAX) return key;
  const digest = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(key));
  return String.fromCodePoint(...new Uint8Array(digest));
}

function readOptions(options, settings) {
  if (options === null || typeof options !== "object") throw new TypeError("limit() requires an object, such as { key }");
  const { key = "", limit = settings.limit, period = settings.period, delta = 1, ...rest } = options;
  const [unknown] = Object.keys(rest);
  if (unknown !== undefined) throw new TypeError(`unknown rate limit option ${unknown}: expected key, limit, period or delta`);
  if (typeof key !== "string") throw new TypeError("invalid rate limit key: expected a string");
  if (typeof limit !== "number") throw new TypeError("invalid rate limit: expected a number");
  if (period !== 10 && period !== 60) throw new RangeError("invalid rate limit period: expected 10 or 60");
  if (!(delta >= 1 && delta <= DELTA_MAX)) throw new RangeError(`invalid rate limit delta: expected 1-${DELTA_MAX}`);
  return { key, limit, period, delta: Math.trunc(delta) };
}

/** @param {{ settings: { namespace: string, limit: number, period: number } }} env */
export default function createRateLimit({ settings }) {
  return {
    async limit(options) {
      const { key, limit, period, delta } = readOptions(options, settings);
      const name = await shorten(key);
      const window = currentWindow(settings.namespace, period);
      const count = window.recent.get(name) ?? window.older.get(name) ?? 0;
      const success = count < limit;
      window.recent.set(name, success ? count + delta : count);
      if (window.recent.size >= KEYS_MAX) [window.older, window.recent] = [window.recent, new Map()];
      return { success };
    },
  };
}
