// `smartnode app test` calls each function that this module exports. env.DB is empty at the start.
import app from "./main.js";

const say = (said, env) => app.fetch(new Request("http://app/messages", { method: "POST", body: JSON.stringify(said) }), env);

/** The first event for a page that has all messages up to `last`. */
async function heard(last, env) {
  const headers = last === undefined ? {} : { "last-event-id": last };
  const { body } = await app.fetch(new Request("http://app/messages", { headers }), env);
  const reader = body.getReader();
  const { value } = await reader.read();
  await reader.cancel();
  return new TextDecoder().decode(value);
}

export async function whatIsSaidIsHeard(env) {
  equal((await say({ name: "Ada", words: "Hello" }, env)).status, 201);
  equal((await (await say({ name: "Bob", words: "Hi" }, env)).json()).id, 2);
  const [first, second] = ['id: 1\ndata: {"name":"Ada","words":"Hello"}\n\n', 'id: 2\ndata: {"name":"Bob","words":"Hi"}\n\n'];
  equal(await heard(undefined, env), first + second);
  equal(await heard("1", env), second);
}

export async function nobodySaysNothing(env) {
  equal((await say({ name: "Ada" }, env)).status, 400);
}

function equal(found, expected) {
  if (found !== expected) throw new Error(`expected ${JSON.stringify(expected)}, found ${JSON.stringify(found)}`);
}
