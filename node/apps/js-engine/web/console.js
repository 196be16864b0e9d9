// Formats the app's output and its errors. Errors name file, line and column of the app's own sources.
import { native, publish, text } from "smartnode:native";

const DEPTH_MAX = 4;
const ITEMS_MAX = 100;

/** Globals of Node.js, and what apps use instead. */
const INSTEAD = {
  process: "read variables and secrets from the env argument",
  addEventListener: "use export default { async fetch(request, env, ctx) { ... } }",
  require: "use import; CommonJS packages must be bundled with esbuild",
  module: "use export default",
  exports: "use export",
  global: "use globalThis",
  __dirname: "apps have no file system; import files as text instead",
  __filename: "apps have no file system; import files as text instead",
  setImmediate: "use setTimeout or queueMicrotask",
  WebAssembly: "not supported by the embedded engine; use smartnode app export to run the app on another engine",
};

function frames(error) {
  const lines = String(error.stack ?? "").split("\n");
  return lines.filter((line) => /:\d+:\d+\)?$/.test(line) && !line.includes("smartnode:"));
}

// Released text: QuickJS's errors, which have no codes.
const MISSING_DATABASE = /'prepare' of undefined$/;
const UNDEFINED_NAME = /^'?(\w+)'? is not defined/;
const USE_OF_UNDEFINED = /^not a (function|constructor)$| of undefined$/;

/** The stack of an error, without the column of its innermost frame. */
const callSite = (error) => frames(error).join("\n").replace(/:\d+\)?$/m, "");

let lastMissing;

/** Records that the app has read an API that is missing. QuickJS names nothing in the error that may follow. */
export function noteMissing(name) {
  lastMissing = { name, site: callSite(new Error("")) };
}

function hint(error) {
  if (lastMissing !== undefined && USE_OF_UNDEFINED.test(error.message) && lastMissing.site === callSite(error)) {
    return ` (the embedded engine does not support ${lastMissing.name}; use deno, bun or workerd: smartnode app dev --engine)`;
  }
  if (MISSING_DATABASE.test(error.message)) return " (to use env.DB, deploy the app with --db)";
  const name = error instanceof ReferenceError && UNDEFINED_NAME.exec(error.message)?.[1];
  return name && Object.hasOwn(INSTEAD, name) ? ` (${INSTEAD[name]})` : "";
}

/** Describes an error for the log: its place, its message and its stack. */
export function describe(error, depth = 0) {
  if (!(error instanceof Error)) return `thrown: ${show(error)}`;
  const way = frames(error);
  const place = /([^\s(]+:\d+:\d+)\)?$/.exec(way[0] ?? "")?.[1];
  const words = `${place ? `${place}: ` : ""}${error.name}: ${error.message}${hint(error)}`;
  const cause = error.cause !== undefined && depth < DEPTH_MAX ? [`caused by ${describe(error.cause, depth + 1)}`] : [];
  return [words, ...way, ...cause].join("\n");
}

function entries(value, depth, seen) {
  // Headers, URLSearchParams and FormData are shown as maps, too.
  if (value instanceof Map || (typeof value.get === "function" && typeof value.entries === "function")) {
    return Array.from(value, ([key, item]) => `${show(key, depth, seen)} => ${show(item, depth, seen)}`);
  }
  if (Array.isArray(value) || value instanceof Set || (ArrayBuffer.isView(value) && !(value instanceof DataView))) {
    return Array.from(value, (item) => show(item, depth, seen));
  }
  return Object.keys(value).map((key) => {
    const name = /^[\w$]+$/.test(key) ? key : JSON.stringify(key);
    return `${name}: ${show(value[key], depth, seen)}`;
  });
}

/** Formats a value for people. */
export function show(value, depth = 0, seen = []) {
  if (typeof value === "string") return depth === 0 ? value : JSON.stringify(value);
  if (typeof value === "bigint") return `${value}n`;
  if (typeof value === "function") return `[function ${value.name || "(anonymous)"}]`;
  if (typeof value !== "object" || value === null) return Object.is(value, -0) ? "-0" : String(value);
  if (seen.includes(value)) return "[circular]";
  if (value instanceof Error) return describe(value);
  if (value instanceof RegExp || value instanceof Promise) return String(value);
  const kind = value.constructor?.name ?? "";
  if (typeof value.toJSON === "function") return `${kind === "Date" ? "" : `${kind} `}${value.toJSON()}`;
  const isList = Array.isArray(value);
  const name = isList || kind === "Object" || kind === "" ? "" : `${kind} `;
  if (depth >= DEPTH_MAX) return isList ? "[...]" : `${name}{...}`;
  const items = entries(value, depth + 1, [...seen, value]);
  const shown = items.length > ITEMS_MAX ? [...items.slice(0, ITEMS_MAX), `${items.length - ITEMS_MAX} more`] : items;
  const [open, close] = isList ? ["[", "]"] : ["{", "}"];
  if (shown.length === 0) return `${name}${open}${close}`;
  return isList ? `[ ${shown.join(", ")} ]` : `${name}{ ${shown.join(", ")} }`;
}

/** Formats values as console.log does: the first one may say where the others go. */
export function format(values) {
  if (typeof values[0] !== "string" || !values[0].includes("%")) return values.map((value) => show(value)).join(" ");
  const rest = values.slice(1);
  const first = values[0].replace(/%([sdifjoOc%])/g, (whole, letter) => {
    if (letter === "%") return "%";
    if (rest.length === 0) return whole;
    const value = rest.shift();
    switch (letter) {
      case "d":
      case "f":
        return String(Number(value));
      case "i":
        return String(Math.trunc(Number(value)));
      case "j":
        return JSON.stringify(value);
      case "c":
        return "";
      default:
        return show(value);
    }
  });
  return [first, ...rest.map((value) => show(value))].join(" ");
}

const counts = new Map();
const clocks = new Map();
let indent = "";

const write = (isError, words) => native.log(isError, text(indent + words.replaceAll("\n", `\n${indent}`)));
const out = (...values) => write(false, format(values));
const err = (...values) => write(true, format(values));
const group = (...values) => {
  if (values.length > 0) out(...values);
  indent += "  ";
};
const clock = (label, ...values) => {
  if (clocks.has(label)) out(`${label}: ${(performance.now() - clocks.get(label)).toFixed(3)} ms`, ...values);
};

const console = {
  log: out,
  info: out,
  debug: out,
  dir: (value) => out(value),
  dirxml: out,
  table: (value) => out(value),
  warn: err,
  error: err,
  trace: (...values) => err(["trace:", format(values), ...frames(new Error())].join("\n")),
  assert: (holds, ...values) => {
    if (!holds) err("assertion failed:", ...values);
  },
  group,
  groupCollapsed: group,
  groupEnd: () => {
    indent = indent.slice(2);
  },
  count: (label = "default") => {
    counts.set(label, (counts.get(label) ?? 0) + 1);
    out(`${label}: ${counts.get(label)}`);
  },
  countReset: (label = "default") => counts.delete(label),
  time: (label = "default") => clocks.set(label, performance.now()),
  timeLog: (label = "default", ...values) => clock(label, ...values),
  timeEnd: (label = "default") => {
    clock(label);
    clocks.delete(label);
  },
};

/** Logs an uncaught error. */
export const reportError = (error) => native.log(true, text(describe(error)));

publish({ console, reportError });
