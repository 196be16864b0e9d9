// The handlers of `make bench ROW=app-workerd`.

const items = Array.from({ length: 100 }, (_, id) => ({ id, name: `Item <${id}> & more`, price: id * 1.25, tags: ["a", "b"] }));
const itemsJson = JSON.stringify(items);
const accessLog = items.map(({ id }) => `192.0.2.${id} - user${id}@example.org "GET /items/${id}?page=2 HTTP/1.1" 200 ${id * 7}`).join("\n");
const LOG_LINE = /^([\d.]+) - (\S+@\S+) "(\w+) ([^" ?]+)\S* [^"]+" (\d{3}) (\d+)$/gm;

const escapeHtml = (text) => text.replace(/[&<>"]/g, (character) => `&#${character.charCodeAt(0)};`);
const tableRow = ({ id, name, price }) => `<tr><td>${id}</td><td>${escapeHtml(name)}</td><td>${price.toFixed(2)}</td></tr>`;

const handlers = {
  "/hello": () => new Response("Hello, world!\n"),
  "/json": () => Response.json(JSON.parse(itemsJson).filter(({ id }) => id % 2 === 0)),
  "/template": () => new Response(`<table>${items.map(tableRow).join("")}</table>`, { headers: { "content-type": "text/html" } }),
  "/regex": () => new Response(`${[...accessLog.matchAll(LOG_LINE)].reduce((bytes, fields) => bytes + Number(fields[6]), 0)}\n`),
};

export default { fetch: (request) => (handlers[new URL(request.url).pathname] ?? handlers["/hello"])() };
