export default {
  async fetch(request, env) {
    const { render } = await import("./chunks/page.js");
    return new Response(render(env.TITLE, new URL(request.url).pathname));
  },
};
