// `GET /checks/NAME` runs the functions that checks/NAME.js exports. A check fails if it throws.
// All checks pass on smartnode, and under Miniflare (scripts/test-miniflare). checks/differences.js lists where the two differ.
import * as assets from "./checks/assets.js";
import * as cache from "./checks/cache.js";
import changes from "./checks/changes.js";
import * as d1 from "./checks/d1.js";
import differences from "./checks/differences.js";
import * as hyperdrive from "./checks/hyperdrive.js";
import * as kv from "./checks/kv.js";
import * as objects from "./checks/objects.js";
import * as queues from "./checks/queues.js";
import * as r2 from "./checks/r2.js";
import * as rates from "./checks/rates.js";
import * as version from "./checks/version.js";

const { Room, Calculator, ...objectChecks } = objects;
const { queue, deliver: _deliver, fullBatch: _fullBatch, waitFor: _waitFor, ...queueChecks } = queues;
const suites = { assets, cache, changes, d1, differences, hyperdrive, kv, objects: objectChecks, queues: queueChecks, r2, rates, version };

/** @param {Record<string, Function>} suite */
async function run(suite, env, ctx) {
  const [passed, failed] = [[], []];
  for (const [name, check] of Object.entries(suite)) {
    try {
      await check(env, ctx);
      passed.push(`ok ${name}\n`);
    } catch (error) {
      failed.push(`FAILED ${name}: ${error?.stack ?? error}\n`);
    }
  }
  return new Response([...failed, ...passed].join(""), { status: failed.length > 0 ? 500 : 200 });
}

export { Calculator, Room };

export default {
  fetch(request, env, ctx) {
    const { pathname } = new URL(request.url);
    if (pathname === "/spin") for (;;);
    if (pathname === "/headers") return Response.json(Object.fromEntries(request.headers));
    const suite = suites[pathname.replace("/checks/", "")];
    return suite ? run(suite, env, ctx) : new Response(`no checks at ${pathname}\n`, { status: 404 });
  },
  queue,
};
