// `smartnode app test` calls each function that this module exports. env.KV is empty at the start.
import app from "./main.js";

export async function changesAreReportedOnce(env) {
  const reports = [];
  let status = 200;
  globalThis.fetch = async (url, { method, body }) => {
    if (method === "POST") reports.push(body);
    return new Response(null, { status });
  };
  const own = { ...env, SITES: "https://a.example", WEBHOOK: "https://report.example" };
  const look = (scheduledTime) => app.scheduled({ scheduledTime }, own);
  await look(0);
  await look(1000);
  status = 503;
  await look(2000);
  equal(reports.join(), "https://a.example: status 200 (was unknown),https://a.example: status 503 (was status 200)");
  const shown = await app.fetch(new Request("http://app/"), own);
  equal(await shown.text(), "https://a.example: status 503 since 1970-01-01T00:00:02.000Z\n");
}

function equal(found, expected) {
  if (found !== expected) throw new Error(`expected ${JSON.stringify(expected)}, found ${JSON.stringify(found)}`);
}
