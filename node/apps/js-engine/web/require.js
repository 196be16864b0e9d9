// node:module: `require` of the modules of Node.js that there are, for packages in CommonJS format.
import { part } from "smartnode:native";

/** The modules with the parts of the library that replace them, as in program/imports.rs. */
const MODULES = { async_hooks: "async", buffer: "buffer", crypto: "hashes", events: "emitter", util: "util" };

export const createRequire = () => (name) => {
  const found = MODULES[String(name).replace(/^node:/, "")];
  if (found !== undefined) return part(found).default;
  throw Object.assign(new Error(`Cannot find module '${name}'; supported Node.js modules: ${Object.keys(MODULES).join(", ")}`), { code: "MODULE_NOT_FOUND" });
};
export const builtinModules = Object.keys(MODULES);
export default { createRequire, builtinModules };
