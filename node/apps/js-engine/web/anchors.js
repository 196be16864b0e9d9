// Patterns that begin with ^. The engine tries them at every place of a text, though they match at its beginning alone, so
// that parsers which test the rest of a text with one pattern after the other take quadratic time. Here a sticky copy of the
// pattern is asked instead, which is tried once.

/** Length from which a text is worth the detour. */
const LENGTH_MIN = 256;
const PATTERNS_MAX = 1000;

const { prototype } = RegExp;
const { defineProperty, getOwnPropertyDescriptor, getOwnPropertyDescriptors } = Object;
const { apply, set } = Reflect;
const Pattern = RegExp;
const plainExec = prototype.exec;
const { get: sourceOf } = getOwnPropertyDescriptor(prototype, "source");
/** Sticky copies by flags and source; null for patterns that match elsewhere, too. */
const copies = new Map();

/** Whether each alternative of a pattern begins with ^. In doubt it does not. */
function isAnchored(source) {
  let depth = 0;
  let isClass = false;
  for (let at = 1; at < source.length; at += 1) {
    const letter = source[at];
    if (letter === "\\") at += 1;
    else if (letter === "[") isClass = true;
    else if (letter === "]") isClass = false;
    else if (isClass) continue;
    else if (letter === "(") depth += 1;
    else if (letter === ")") depth -= 1;
    else if (letter === "|" && depth === 0 && source[at + 1] !== "^") return false;
  }
  return true;
}

function copyOf(source, flags) {
  const name = `${flags}/${source}`;
  let copy = copies.get(name);
  if (copy === undefined) {
    copy = isAnchored(source) ? new Pattern(source, flags) : null;
    if (copy !== null) defineProperty(copy, "exec", { value: plainExec });
    if (copies.size < PATTERNS_MAX) copies.set(name, copy);
  }
  return copy;
}

/** Whether the source of a value begins with ^. Other objects than patterns may take part in replace and match, too. */
function beginsWithAnchor(value) {
  try {
    return apply(sourceOf, value, [])[0] === "^";
  } catch {
    return false;
  }
}

/** Runs a method that calls `exec` once for each match. Unanchored patterns get the engine's own, which is faster. */
function swiftly(run) {
  // An app may have replaced or frozen it.
  if (prototype.exec !== own.exec || !set(prototype, "exec", plainExec)) return run();
  try {
    return run();
  } finally {
    set(prototype, "exec", own.exec);
  }
}

/** The methods, above the engine's own ones, which `super` reaches whatever the app does to the prototype. */
const own = {
  __proto__: Object.create(null, getOwnPropertyDescriptors(prototype)),

  exec(text) {
    if (typeof text !== "string" || text.length < LENGTH_MIN) return super.exec(text);
    const source = super.source;
    // The place of the last match may be an object that notices being read.
    if (source[0] !== "^" || super.multiline || super.sticky || super.unicodeSets || typeof this.lastIndex !== "number") {
      return super.exec(text);
    }
    const flags = `${super.hasIndices ? "d" : ""}${super.ignoreCase ? "i" : ""}${super.dotAll ? "s" : ""}${super.unicode ? "u" : ""}y`;
    const copy = copyOf(source, flags);
    if (copy === null) return super.exec(text);
    const isGlobal = super.global;
    if (isGlobal && this.lastIndex >= 1) {
      // A place within the first letter means its beginning.
      if (this.lastIndex < 2 && super.unicode) return super.exec(text);
      this.lastIndex = 0;
      return null;
    }
    copy.lastIndex = 0;
    const found = copy.exec(text);
    if (isGlobal) this.lastIndex = found === null ? 0 : copy.lastIndex;
    return found;
  },
  [Symbol.match](text) {
    return beginsWithAnchor(this) ? super[Symbol.match](text) : swiftly(() => super[Symbol.match](text));
  },
  [Symbol.replace](text, value) {
    return beginsWithAnchor(this) ? super[Symbol.replace](text, value) : swiftly(() => super[Symbol.replace](text, value));
  },
  [Symbol.split](text, limit) {
    return swiftly(() => super[Symbol.split](text, limit));
  },
};

for (const name of ["exec", Symbol.match, Symbol.replace, Symbol.split]) {
  defineProperty(prototype, name, { value: own[name], writable: true, enumerable: false, configurable: true });
}

/** Undoes what a method that was interrupted has left. */
export function renew() {
  if (prototype.exec === plainExec) set(prototype, "exec", own.exec);
}
