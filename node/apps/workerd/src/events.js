// Runs beside the app, and turns the supervisor's requests into events, which workerd has no other way to trigger.

/** @param {{ id: string, timestamp: number, attempts: number, contentType: string, body: string }} message */
function decode({ id, timestamp, attempts, contentType, body }) {
  const bytes = Uint8Array.from(atob(body), (character) => character.charCodeAt(0));
  const head = { id, timestamp: new Date(timestamp), attempts };
  if (contentType === "v8") return { ...head, serializedBody: bytes };
  if (contentType === "bytes") return { ...head, body: bytes };
  const text = new TextDecoder("utf-8", { fatal: false, ignoreBOM: true }).decode(bytes);
  return { ...head, body: contentType === "json" ? JSON.parse(text) : text };
}

export default {
  /**
   * @param {Request} request
   * @param {{ APP: { scheduled: Function, queue: Function } }} env
   */
  async fetch(request, { APP }) {
    const event = await request.json();
    if (request.url.endsWith("/scheduled")) {
      return Response.json(await APP.scheduled({ cron: event.cron, scheduledTime: new Date(event.time) }));
    }
    const { metrics } = event.metadata;
    metrics.oldestMessageTimestamp = metrics.oldestMessageTimestamp ? new Date(metrics.oldestMessageTimestamp) : undefined;
    return Response.json(await APP.queue(event.queue, event.messages.map(decode), { metrics }));
  },
};
