// The locales of Intl: which one is meant, and how it writes dates and numbers.
import { part as loadModule } from "smartnode:native";

const { LOCALES } = loadModule("cldr");

const USUAL = "en-US";
const TAG = /^([a-z]{2,3})(?:-([a-z]{4}))?(?:-([a-z]{2}|\d{3}))?((?:-[a-z0-9]{5,8}|-\d[a-z0-9]{3})*)((?:-[a-wyz0-9](?:-[a-z0-9]{2,8})+)*)(?:-x(?:-[a-z0-9]{1,8})+)?$/i;
const tables = new Map();

/** Puts the entries of a table over those of its base. Null removes one. */
function laid(own, base) {
  const made = { ...base };
  for (const [name, value] of Object.entries(own)) {
    const isTable = typeof value === "object" && value !== null && !Array.isArray(value);
    if (value === null) delete made[name];
    else made[name] = isTable ? laid(value, base[name]) : value;
  }
  return made;
}

/** How a locale writes dates and numbers. The script cldr/generate describes the tables. */
export function tableOf(locale) {
  let table = tables.get(locale);
  if (table === undefined) {
    const { base = locale.includes("-") ? locale.split("-")[0] : "en", ...own } = JSON.parse(LOCALES[locale]);
    table = locale === "en" ? own : laid(own, tableOf(base));
    tables.set(locale, table);
  }
  return table;
}

/** The language, script, region and further parts of a locale. */
function partsOf(tag) {
  const parts = TAG.exec(String(tag));
  if (parts === null) throw new RangeError(`Incorrect locale information provided: ${JSON.stringify(String(tag))}`);
  const [, language, script, region, variants, extensions] = parts;
  return {
    language: language.toLowerCase(),
    script: script && script[0].toUpperCase() + script.slice(1).toLowerCase(),
    region: region?.toUpperCase(),
    rest: (variants + extensions).toLowerCase(),
  };
}

const joined = (...parts) => parts.filter(Boolean).join("-");

/** Locales in their usual spelling. */
export function canonical(locales) {
  if (locales === undefined) return [];
  if (locales === null) throw new TypeError("locales must be a string or an array of strings");
  const list = typeof locales === "string" || !(Symbol.iterator in Object(locales)) ? [locales] : [...locales];
  return [...new Set(list.map((tag) => {
    const { language, script, region, rest } = partsOf(tag);
    return joined(language, script, region) + rest;
  }))];
}

/** The table that fits a locale, by name; undefined if there is none. */
function known(tag) {
  const { language, script, region } = partsOf(tag);
  // A script that goes without saying may be named.
  return [joined(language, script, region), joined(language, region), joined(language, script)]
    .find((name, at) => Object.hasOwn(LOCALES, name) && (at === 0 || script === undefined || isUsual(language, script, region)));
}

function isUsual(language, script, region) {
  if (language === "zh") return (script === "Hant") === ["TW", "HK", "MO"].includes(region);
  return script === (["ru", "uk"].includes(language) ? "Cyrl" : { ja: "Jpan", ko: "Kore" }[language] ?? "Latn");
}

/** Refuses what only other engines can do. */
export const lacking = (what) => new RangeError(`the embedded engine does not support ${what}; use deno, bun or workerd (smartnode app dev --engine)`);

/** The keys of a locale's Unicode extension, such as { hc: "h23" } of en-US-u-hc-h23. */
function keysOf(tag) {
  const words = /-u((?:-[a-z0-9]{2,8})+)/.exec(tag)?.[1].slice(1).split("-") ?? [];
  const keys = {};
  let key;
  for (const word of words) {
    if (word.length === 2) keys[(key = word)] = "";
    else if (key !== undefined) keys[key] = joined(keys[key], word);
  }
  return keys;
}

/** The first of the locales that is known, with its keys. One that is not known is an error, since any other would give wrong text. */
export function chosen(locales) {
  const asked = canonical(locales);
  if (asked.length === 0) return { locale: USUAL, name: USUAL, keys: {} };
  for (const tag of asked) {
    const name = known(tag);
    if (name !== undefined) return { locale: tag.split(/-u(?=-)/)[0], name, keys: keysOf(tag) };
  }
  const all = Object.keys(LOCALES).filter((name) => !name.includes("-")).join(", ");
  throw lacking(`locale ${asked.map((tag) => JSON.stringify(tag)).join(" or ")} (supported: ${all} and many regional variants)`);
}

export const supportedLocalesOf = (locales) => canonical(locales).filter((tag) => known(tag) !== undefined);

/** The options of a formatter as an object. */
export function optionsOf(options) {
  if (options === null) throw new TypeError("options must be an object");
  return options === undefined ? {} : Object(options);
}

/** An option that is one of a few words. */
export function choice(options, name, allowed, usual) {
  if (options[name] === undefined) return usual;
  const value = String(options[name]);
  if (allowed.includes(value)) return value;
  throw new RangeError(`invalid ${name} ${JSON.stringify(value)}: expected ${allowed.join(", ")}`);
}

/** An option that is a whole number. */
export function count(options, name, min, max, usual) {
  if (options[name] === undefined) return usual;
  const value = Number(options[name]);
  if (value >= min && value <= max) return Math.floor(value);
  throw new RangeError(`invalid ${name} ${options[name]}: expected ${min} to ${max}`);
}

/** Refuses all other numerals and calendars than those that the locales have here. */
export function checkKeys(options, keys) {
  const numerals = options.numberingSystem ?? keys.nu ?? "latn";
  if (numerals !== "latn") throw lacking(`numberingSystem ${JSON.stringify(String(numerals))} (supported: latn)`);
  const calendar = options.calendar ?? keys.ca ?? "gregory";
  if (!["gregory", "gregorian", "iso8601"].includes(calendar)) throw lacking(`calendar ${JSON.stringify(String(calendar))} (supported: gregory)`);
}

/** A class that may be called without `new`, as those of Intl. */
export function callable(Kind) {
  const made = function (locales, options) {
    return Reflect.construct(Kind, [locales, options], new.target ?? made);
  };
  Object.defineProperty(made, "name", { value: Kind.name });
  Object.defineProperty(made, "prototype", { value: Kind.prototype, writable: false });
  Object.defineProperty(Kind.prototype, "constructor", { value: made, writable: true, configurable: true });
  Object.defineProperty(Kind.prototype, Symbol.toStringTag, { value: `Intl.${Kind.name}`, configurable: true });
  made.supportedLocalesOf = supportedLocalesOf;
  return made;
}

/** Keeps what was made for the same locales and options, for methods such as toLocaleString. */
export function keeping(make, most = 100) {
  const kept = new Map();
  return (locales, options) => {
    const name = JSON.stringify([locales, options]);
    let found = kept.get(name);
    if (found === undefined) {
      found = make(locales, options);
      if (kept.size < most) kept.set(name, found);
    }
    return found;
  };
}
