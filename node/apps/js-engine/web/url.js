// URL and URLSearchParams. The native side parses and writes URLs, by the same standard.
import { native, publish, text } from "smartnode:native";

const PARTS = ["href", "protocol", "username", "password", "host", "hostname", "port", "pathname", "search", "hash"];
const HREF = PARTS.indexOf("href");
const SEARCH = PARTS.indexOf("search");
const ORIGIN = PARTS.length;

let follow;
let load;

class URLSearchParams {
  #pairs = [];
  #changed = () => {};

  static {
    follow = (params, changed) => {
      params.#changed = changed;
    };
    load = (params, query) => {
      const flat = native.formRead(query.replace(/^\?/, ""));
      params.#pairs = Array.from({ length: flat.length / 2 }, (_, at) => [flat[2 * at], flat[2 * at + 1]]);
    };
  }

  constructor(init = "") {
    if ((typeof init !== "object" && typeof init !== "function") || init === null) {
      load(this, text(init));
    } else if (typeof init[Symbol.iterator] === "function") {
      for (const pair of init) {
        const both = [...pair];
        if (both.length !== 2) throw new TypeError("each parameter needs a name and a value");
        this.#pairs.push(both.map(text));
      }
    } else {
      this.#pairs = Object.entries(init).map((pair) => pair.map(text));
    }
  }

  get size() {
    return this.#pairs.length;
  }
  append(name, value) {
    this.#pairs.push([text(name), text(value)]);
    this.#changed();
  }
  delete(name, value) {
    const is = this.#matcher(name, value);
    this.#pairs = this.#pairs.filter((pair) => !is(pair));
    this.#changed();
  }
  get(name) {
    return this.#pairs.find(this.#matcher(name))?.[1] ?? null;
  }
  getAll(name) {
    return this.#pairs.filter(this.#matcher(name)).map((pair) => pair[1]);
  }
  has(name, value) {
    return this.#pairs.some(this.#matcher(name, value));
  }
  set(name, value) {
    const is = this.#matcher(name);
    const at = this.#pairs.findIndex(is);
    if (at < 0) {
      this.#pairs.push([text(name), text(value)]);
    } else {
      this.#pairs = this.#pairs.filter((pair, place) => place <= at || !is(pair));
      this.#pairs[at] = [text(name), text(value)];
    }
    this.#changed();
  }
  sort() {
    this.#pairs.sort(([a], [b]) => (a < b ? -1 : Number(a > b)));
    this.#changed();
  }
  forEach(run, self) {
    for (const [name, value] of this) run.call(self, value, name, this);
  }
  *entries() {
    for (let at = 0; at < this.#pairs.length; at += 1) yield [...this.#pairs[at]];
  }
  *keys() {
    for (const [name] of this.entries()) yield name;
  }
  *values() {
    for (const [, value] of this.entries()) yield value;
  }
  [Symbol.iterator]() {
    return this.entries();
  }
  toString() {
    return native.formWrite(this.#pairs.flat());
  }

  #matcher(name, value) {
    const wanted = text(name);
    return value === undefined
      ? (pair) => pair[0] === wanted
      : (pair) => pair[0] === wanted && pair[1] === text(value);
  }
}

class URL {
  #parts;
  #params = null;

  static {
    PARTS.forEach((name, at) => {
      Object.defineProperty(URL.prototype, name, {
        configurable: true,
        enumerable: true,
        get() {
          return this.#parts[at];
        },
        set(value) {
          this.#set(name, text(value));
        },
      });
    });
  }

  constructor(url, base) {
    const parts = native.url(text(url), base === undefined ? undefined : text(base));
    if (parts === undefined) {
      throw new TypeError(`invalid URL ${JSON.stringify(text(url))}${base === undefined ? "" : ` with base ${base}`}`);
    }
    this.#parts = parts;
  }

  get origin() {
    return this.#parts[ORIGIN];
  }
  get searchParams() {
    if (this.#params === null) {
      this.#params = new URLSearchParams(this.search);
      follow(this.#params, () => {
        this.#parts = native.urlSet(this.href, "search", this.#params.toString()) ?? this.#parts;
      });
    }
    return this.#params;
  }
  toString() {
    return this.href;
  }
  toJSON() {
    return this.href;
  }

  static canParse(url, base) {
    return URL.parse(url, base) !== null;
  }
  static parse(url, base) {
    try {
      return new URL(url, base);
    } catch {
      return null;
    }
  }

  #set(name, value) {
    const parts = native.urlSet(this.#parts[HREF], name, value);
    if (parts === undefined) {
      if (name === "href") throw new TypeError(`invalid URL ${JSON.stringify(value)}`);
      return;
    }
    this.#parts = parts;
    if (this.#params !== null) load(this.#params, parts[SEARCH]);
  }
}

export { URL, URLSearchParams };
publish({ URL, URLSearchParams });
