// An HTTP server stands in for the database, since the binding only opens the connection.
export default {
  async fetch(request, { PG }) {
    const socket = PG.connect();
    await socket.writable.getWriter().write(new TextEncoder().encode("GET / HTTP/1.1\r\nHost: db\r\nConnection: close\r\n\r\n"));
    const [status] = (await new Response(socket.readable).text()).split("\r\n");
    return new Response(`${PG.user} received ${status}`);
  },
};
