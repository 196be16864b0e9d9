// Checks by schedule whether sites answer, stores their status in env.KV, and reports changes to env.WEBHOOK.
// smartnode app deploy --network default --cron "*/5 * * * *" -e SITES="https://example.org https://example.com"
const PATIENCE_MS = 10_000;

/** The status of a site, or the reason why there is none. */
async function look(site) {
  try {
    const { status, body } = await fetch(site, { redirect: "manual", signal: AbortSignal.timeout(PATIENCE_MS) });
    await body?.cancel();
    return `status ${status}`;
  } catch (error) {
    return error.message;
  }
}

export default {
  async scheduled(event, env) {
    const sites = (env.SITES ?? "").split(/\s+/).filter((site) => site !== "");
    await Promise.all(
      sites.map(async (site) => {
        const [found, before] = await Promise.all([look(site), env.KV.get(site)]);
        if (found === before) return;
        await env.KV.put(site, found, { metadata: { since: event.scheduledTime } });
        const report = `${site}: ${found} (was ${before ?? "unknown"})`;
        console.log(report);
        if (env.WEBHOOK) await fetch(env.WEBHOOK, { method: "POST", body: report });
      }),
    );
  },

  async fetch(request, env) {
    const { keys } = await env.KV.list();
    const line = async ({ name, metadata }) => `${name}: ${await env.KV.get(name)} since ${new Date(metadata.since).toISOString()}\n`;
    return new Response((await Promise.all(keys.map(line))).join("") || "No sites have been checked yet.\n");
  },
};
