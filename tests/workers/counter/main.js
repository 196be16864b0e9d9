import { DurableObject } from "cloudflare:workers";

const ALARM_INTERVAL_MS = 500;

/** Identifies this process. */
let instance;
/** The alarms that fired in this process. */
let alarms = 0;

export class Counter extends DurableObject {
  /** Appends a row. The count equals the highest number unless rows were lost from the middle. */
  append() {
    const { sql } = this.ctx.storage;
    sql.exec("CREATE TABLE IF NOT EXISTS writes (number INTEGER PRIMARY KEY); INSERT INTO writes DEFAULT VALUES");
    return sql.exec("SELECT count(*) AS count, max(number) AS highest FROM writes").one();
  }

  async schedule() {
    await this.ctx.storage.setAlarm(Date.now() + ALARM_INTERVAL_MS);
  }

  async alarm() {
    alarms += 1;
    await this.schedule();
  }
}

export default {
  async fetch(request, env) {
    instance ??= crypto.randomUUID();
    // The alarm has an object of its own, so that no write wakes it.
    if (new URL(request.url).pathname === "/schedule") await env.COUNTERS.getByName("timer").schedule();
    const { count, highest } = await env.COUNTERS.getByName("writes").append();
    return Response.json({ instance, alarms, count, highest });
  },
};
