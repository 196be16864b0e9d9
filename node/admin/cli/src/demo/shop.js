// The shop of `smartnode demo --app`: it says which release answers, takes orders, and lists them.
export default {
  async fetch(request, env) {
    const { pathname } = new URL(request.url);
    if (request.method === "POST") {
      await env.KV.put(`order:${pathname.slice(1)}`, env.RELEASE);
      return new Response("ordered", { status: 201 });
    }
    if (pathname !== "/orders") return new Response(`release ${env.RELEASE}`);
    const orders = [];
    let cursor;
    for (;;) {
      const page = await env.KV.list({ prefix: "order:", cursor });
      orders.push(...page.keys.map(({ name }) => name.slice("order:".length)));
      if (page.list_complete) return new Response(orders.join("\n"));
      cursor = page.cursor;
    }
  },
};
