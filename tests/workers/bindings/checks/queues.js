// Checks the queue binding `QUEUE`. The app consumes its queue with `max_batch_size` 5, `max_batch_timeout` 1 and
// `max_retries` 2, and also its dead-letter queue.
import assert from "node:assert/strict";

/** @typedef {{ QUEUE: Queue }} Env */
/** @typedef {{ queue: string, id: string, body: any, attempts: number, timestamp: Date, at: number, size: number }} Delivery */

const BATCH_SIZE = 5;
const TIMEOUT_MS = 20_000;

/** The consumer runs in the same isolate as the checks. @type {Delivery[]} */
const deliveries = [];

/** The consumer. A body's `plan` names what to do with the message at each attempt. @param {MessageBatch} batch */
export async function queue(batch) {
  const steps = [];
  for (const message of batch.messages) {
    const { id, body, attempts, timestamp } = message;
    deliveries.push({ queue: batch.queue, id, body, attempts, timestamp, at: Date.now(), size: batch.messages.length });
    // Attempts start at 1 again in the dead-letter queue, where the plan no longer applies.
    const isRepeat = deliveries.some((earlier) => earlier.id === id && earlier.queue !== batch.queue);
    const step = isRepeat ? undefined : body?.plan?.[attempts - 1];
    if (step === "ack") message.ack();
    if (step === "retry") message.retry();
    if (step === "retry later") message.retry({ delaySeconds: 2 });
    steps.push(step);
  }
  if (steps.includes("retry all")) batch.retryAll();
  if (steps.includes("ack all and throw")) batch.ackAll();
  if (steps.some((step) => step?.endsWith("throw"))) throw new Error("planned failure");
}

/** Waits for deliveries that match. @param {number} count @param {(delivery: Delivery) => boolean} matches */
export async function waitFor(count, matches) {
  const deadline = Date.now() + TIMEOUT_MS;
  while (deliveries.filter(matches).length < count) {
    assert.ok(Date.now() < deadline, `received ${deliveries.filter(matches).length} of ${count} deliveries`);
    await scheduler.wait(10);
  }
  return deliveries.filter(matches);
}

/**
 * Sends one message per plan, and returns their deliveries once there are at least `count` and the queue is empty.
 * Miniflare reports an empty queue while messages are delayed or in delivery.
 * @param {Queue} target @param {string[][]} plans
 */
export async function deliver(target, plans, count = plans.length) {
  const tag = crypto.randomUUID();
  await target.sendBatch(plans.map((plan, index) => ({ body: { tag, index, plan } })));
  await waitFor(count, ({ body }) => body?.tag === tag);
  const deadline = Date.now() + TIMEOUT_MS;
  while ((await target.metrics()).backlogCount > 0) {
    assert.ok(Date.now() < deadline, "the queue is not empty");
    await scheduler.wait(10);
  }
  return plans.map((_, index) => deliveries.filter(({ body }) => body?.tag === tag && body.index === index));
}

/** A full batch, which is delivered without waiting for the timeout. @param {string[]} plan */
export const fullBatch = (plan) => Array.from({ length: BATCH_SIZE }, () => plan);

/** @param {Delivery[][]} results */
const attemptsOf = (results) => results.map((result) => result.map(({ attempts }) => attempts).join());

/** @param {Env} env */
export async function keepsEachContentType({ QUEUE }) {
  const earlier = new Set(deliveries);
  const structured = new Map([[1n, new Date(5)]]);
  await QUEUE.send("größe", { contentType: "text" });
  await QUEUE.send(new Uint8Array([0, 255]), { contentType: "bytes" });
  await QUEUE.send(structured, { contentType: "v8" });
  await QUEUE.sendBatch([{ body: { a: [null] } }, { body: null, contentType: "json" }]);
  const received = await waitFor(5, (delivery) => !earlier.has(delivery));
  const bodies = received.map(({ body }) => body);
  bodies[1] = new Uint8Array(bodies[1]);
  assert.deepEqual(bodies, ["größe", new Uint8Array([0, 255]), structured, { a: [null] }, null]);
  assert.equal(new Set(received.map(({ id }) => id)).size, 5);
  assert.ok(received.every(({ attempts, timestamp }) => attempts === 1 && Date.now() - timestamp < TIMEOUT_MS));
}

/** @param {Env} env */
export async function limitsTheBatchSize({ QUEUE }) {
  const results = await deliver(QUEUE, [...fullBatch([]), ...fullBatch([])]);
  assert.deepEqual(new Set(results.flat().map(({ size }) => size)), new Set([BATCH_SIZE]));
}

/** @param {Env} env */
export async function delaysMessages({ QUEUE }) {
  const tag = crypto.randomUUID();
  const messages = [{ body: { tag, isLate: true } }, { body: { tag, isLate: false }, delaySeconds: 0 }];
  await QUEUE.sendBatch(messages, { delaySeconds: 2 });
  const [first, second] = await waitFor(2, ({ body }) => body?.tag === tag);
  assert.deepEqual([first.body.isLate, second.body.isLate], [false, true]);
  assert.ok(second.at - second.timestamp >= 2000);
}

/** @param {Env} env */
export async function retriesUnlessAcknowledged({ QUEUE }) {
  const others = fullBatch([]).slice(2);
  assert.deepEqual(attemptsOf(await deliver(QUEUE, fullBatch(["throw"]), 10)), Array(5).fill("1,2"));
  assert.deepEqual(attemptsOf(await deliver(QUEUE, fullBatch(["retry all"]), 10)), Array(5).fill("1,2"));
  const [[first, second], ...rest] = await deliver(QUEUE, [["retry later"], [], ...others], 6);
  assert.ok(second.id === first.id && second.at - first.at >= 2000);
  assert.deepEqual(attemptsOf(rest), Array(4).fill("1"));
}

/** @param {Env} env */
export async function movesFailedMessagesToTheDeadLetterQueue({ QUEUE }) {
  const [[first]] = await deliver(QUEUE, fullBatch(["retry all", "retry all", "retry all"]), 20);
  const received = await waitFor(4, ({ id }) => id === first.id);
  assert.deepEqual(attemptsOf([received]), ["1,2,3,1"]);
  assert.notEqual(received[3].queue, first.queue);
}

/** @param {Env} env */
export async function refusesInputOverLimits({ QUEUE }) {
  await assert.rejects(QUEUE.send("x".repeat(2 << 20)));
  await assert.rejects(QUEUE.send("x", { delaySeconds: 86_401 }));
  await assert.rejects(QUEUE.sendBatch(Array.from({ length: 101 }, () => ({ body: 0 }))));
  await assert.rejects(QUEUE.sendBatch(fullBatch([]).map(() => ({ body: "x".repeat(100_000) }))));
}
