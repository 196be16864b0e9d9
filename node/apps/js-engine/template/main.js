// An app answers requests. The same file runs on Cloudflare Workers, and on Deno and Bun after `smartnode app export`.
export default {
  async fetch(request, env, ctx) {
    const { pathname, searchParams } = new URL(request.url);
    if (pathname === "/") {
      const name = searchParams.get("name") ?? env.GREETED ?? "world";
      return new Response(`Hello, ${name}!\n`);
    }
    return new Response("Not found\n", { status: 404 });
  },
};
