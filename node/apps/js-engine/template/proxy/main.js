// Forwards requests to another site, env.ORIGIN, and caches its answers for as long as the site allows.
// smartnode app deploy --network default -e ORIGIN=https://example.org
export default {
  async fetch(request, env, ctx) {
    const kept = await caches.default.match(request);
    if (kept !== undefined) return kept;
    const { pathname, search } = new URL(request.url);
    const answer = await fetch(new URL(env.ORIGIN).origin + pathname + search, request);
    const response = new Response(answer.body, answer);
    // Answers without cache-control are not cached.
    const mayKeep = request.method === "GET" && answer.status === 200 && answer.headers.has("cache-control");
    if (mayKeep) ctx.waitUntil(caches.default.put(request, response.clone()));
    return response;
  },
};
