// Shortens addresses: POST one, and the answer is a short address that redirects to it. All instances share env.KV.
export default {
  async fetch(request, env) {
    const { origin, pathname } = new URL(request.url);
    if (request.method === "POST" && pathname === "/") {
      const address = (await request.text()).trim();
      if (!/^https?:/.test(address) || !URL.canParse(address)) return new Response("Expected an HTTP or HTTPS URL.\n", { status: 400 });
      const name = crypto.randomUUID().slice(0, 8);
      await env.KV.put(name, address, { metadata: { made: Date.now() } });
      return new Response(`${origin}/${name}\n`, { status: 201 });
    }
    const address = pathname === "/" ? null : await env.KV.get(pathname.slice(1));
    return address === null ? new Response("Not found\n", { status: 404 }) : Response.redirect(address);
  },
};
