import { WorkerEntrypoint } from "cloudflare:workers";

export class Prices extends WorkerEntrypoint {
  /** @param {string} item */
  price(item) {
    return item.length;
  }

  lastRun() {
    return this.env.RUNS.get("last");
  }
}

export default {
  fetch: () => new Response("pricing"),
  scheduled(event, env, ctx) {
    ctx.waitUntil(env.RUNS.put("last", event.cron));
  },
};
