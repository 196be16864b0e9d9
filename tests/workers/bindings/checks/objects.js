import assert from "node:assert/strict";
import { DurableObject, RpcTarget, WorkerEntrypoint } from "cloudflare:workers";

export class Room extends DurableObject {
  constructor(ctx, env) {
    super(ctx, env);
    ctx.storage.sql.exec("CREATE TABLE IF NOT EXISTS notes (text TEXT UNIQUE)");
    this.alarmFired = Promise.withResolvers();
  }

  /** Adds all notes or none, and returns the stored ones. */
  add(...notes) {
    const { storage } = this.ctx;
    storage.transactionSync(() => notes.forEach((text) => storage.sql.exec("INSERT INTO notes VALUES (?)", text)));
    return [...storage.sql.exec("SELECT text FROM notes ORDER BY text").raw()].flat();
  }

  async reset() {
    await this.ctx.storage.sync();
    this.ctx.abort("reset by a check");
  }

  async waitForAlarm() {
    await this.ctx.storage.setAlarm(Date.now() + 10);
    return this.alarmFired.promise;
  }

  alarm({ retryCount }) {
    this.alarmFired.resolve({ retryCount });
  }

  fetch() {
    const [client, server] = Object.values(new WebSocketPair());
    this.ctx.acceptWebSocket(server, ["guests"]);
    server.serializeAttachment({ number: this.ctx.getWebSockets().length });
    return new Response(null, { status: 101, webSocket: client });
  }

  webSocketMessage(sender, text) {
    for (const socket of this.ctx.getWebSockets("guests")) socket.send(`${sender.deserializeAttachment().number}: ${text}`);
  }
}

class Total extends RpcTarget {
  #total = 0;

  add(amount) {
    return (this.#total += amount);
  }
}

export class Calculator extends WorkerEntrypoint {
  newTotal() {
    return new Total();
  }

  async twice(callback) {
    return callback(await callback(1));
  }

  fetch(request) {
    return new Response(`calculator at ${request.url}`);
  }
}

const newRoom = (env) => env.ROOMS.get(env.ROOMS.newUniqueId());

async function join(room) {
  const { webSocket } = await room.fetch("http://room/", { headers: { upgrade: "websocket" } });
  webSocket.accept();
  return webSocket;
}

export async function objectsHaveSeparateDatabases(env) {
  const [first, second] = [newRoom(env), newRoom(env)];
  assert.equal((await first.add("b", "a")).join(), "a,b");
  assert.equal((await second.add("c")).join(), "c");
  await assert.rejects(async () => first.add("d", "a"), /UNIQUE/);
  assert.equal((await first.add()).join(), "a,b");
}

export async function dataSurvivesTheObject(env) {
  const name = crypto.randomUUID();
  await env.ROOMS.getByName(name).add("kept");
  await assert.rejects(async () => env.ROOMS.getByName(name).reset(), /reset by a check/);
  assert.equal((await env.ROOMS.getByName(name).add()).join(), "kept");
}

export async function alarmFires(env) {
  assert.equal((await newRoom(env).waitForAlarm()).retryCount, 0);
}

export async function hibernatableSocketsKeepTagsAndAttachments(env) {
  const room = newRoom(env);
  const sockets = [await join(room), await join(room)];
  const received = sockets.map((socket) => new Promise((resolve) => socket.addEventListener("message", ({ data }) => resolve(data))));
  sockets[1].send("hello");
  assert.deepEqual(await Promise.all(received), ["2: hello", "2: hello"]);
  sockets.forEach((socket) => socket.close());
}

export async function appCallsItsOwnEntrypoint(env) {
  const total = await env.CALCULATOR.newTotal();
  assert.deepEqual([await total.add(2), await total.add(3)], [2, 5]);
  total[Symbol.dispose]();
  assert.equal(await env.CALCULATOR.twice((number) => number * 3), 9);
  assert.equal(await (await env.CALCULATOR.fetch("https://example.org/a")).text(), "calculator at https://example.org/a");
}
