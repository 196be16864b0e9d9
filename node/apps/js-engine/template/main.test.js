// `smartnode app test` calls each function that this module exports. A test fails by throwing.
import app from "./main.js";

const ask = (path) => app.fetch(new Request(`http://app${path}`), {}, {});

export async function greetsByName() {
  const response = await ask("/?name=Ada");
  equal(await response.text(), "Hello, Ada!\n");
}

export async function knowsNothingElse() {
  const response = await ask("/elsewhere");
  equal(response.status, 404);
}

function equal(found, expected) {
  if (found !== expected) throw new Error(`expected ${JSON.stringify(expected)}, found ${JSON.stringify(found)}`);
}
