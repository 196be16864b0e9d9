// A chat: env.DB stores the messages, and server-sent events bring them to every open page.
import page from "./page.html";

const TABLE = "CREATE TABLE IF NOT EXISTS messages (id INTEGER PRIMARY KEY, name TEXT NOT NULL, words TEXT NOT NULL)";
const LOOK_MS = 500;
const LOOKS_BEFORE_A_SIGN = 30;

export default {
  async fetch(request, env) {
    const { pathname } = new URL(request.url);
    if (pathname === "/") return new Response(page, { headers: { "content-type": "text/html; charset=utf-8" } });
    if (pathname !== "/messages") return new Response("Not found\n", { status: 404 });
    await env.DB.exec(TABLE);
    if (request.method !== "POST") return events(env.DB, Number(request.headers.get("last-event-id") ?? 0));
    const { name, words } = await request.json();
    if (!name || !words) return new Response('The fields "name" and "words" are required.\n', { status: 400 });
    const add = env.DB.prepare("INSERT INTO messages (name, words) VALUES (?, ?)").bind(String(name), String(words));
    const { meta } = await add.run();
    return Response.json({ id: meta.last_row_id }, { status: 201 });
  },
};

/** Streams all messages after the one with this number, also future ones. Browsers that reconnect send their last number. */
function events(db, last) {
  const news = db.prepare("SELECT * FROM messages WHERE id > ? ORDER BY id LIMIT 100");
  let isOpen = true;
  const stream = new ReadableStream({
    async pull(controller) {
      const send = (text) => controller.enqueue(new TextEncoder().encode(text));
      for (let looks = 0; isOpen; looks += 1) {
        const { results } = await news.bind(last).all();
        if (results.length > 0) {
          last = results.at(-1).id;
          return send(results.map(({ id, ...said }) => `id: ${id}\ndata: ${JSON.stringify(said)}\n\n`).join(""));
        }
        if (looks === LOOKS_BEFORE_A_SIGN) return send(":\n\n");
        await new Promise((done) => setTimeout(done, LOOK_MS));
      }
    },
    cancel() {
      isOpen = false;
    },
  });
  return new Response(stream, { headers: { "content-type": "text/event-stream", "cache-control": "no-store" } });
}
