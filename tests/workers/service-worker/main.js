// The older form of a Worker, in which bindings are globals.
/* global GREETING, NOTES */

async function respond() {
  await NOTES.put("form", "service worker");
  return new Response(`${GREETING} from a ${await NOTES.get("form")}`);
}

addEventListener("fetch", (event) => event.respondWith(respond()));
