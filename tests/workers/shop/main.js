const routes = {
  "/": async (env) => `first version sells ${await env.STOCK.prepare("SELECT name FROM items").first("name")}`,
  "/price": async (env) => `${await env.PRICES.price("tea")} ${env.CURRENCY}`,
  "/undeclared": (env) => `${typeof env.KV} ${typeof env.DB}`,
  "/version": (env) => env.VERSION.id,
  "/loop": () => {
    for (;;);
  },
  "/secret": (env) => env.API_KEY ?? "unset",
  "/cron": async (env) => (await env.PRICES.lastRun()) ?? "never",
};

export default {
  async fetch(request, env) {
    const route = routes[new URL(request.url).pathname];
    return route ? new Response(await route(env)) : new Response(null, { status: 404 });
  },
};
