// The requests of forms: a dry run shortly after the last key, the real one at the button, and the operation that follows.
import { S, T, change, href, io, paged } from './state.js';
import { ask, node } from './api.js';
import { outdateAll } from './live.js';
import { sendFollowUps } from './follow-ups.js';

const PAUSE = 300;
let timer;

/** A form's requests go to the site for which it was filled in, even if another one is selected meanwhile. */
const currentTarget = () => ({ site: node.site, tenant: node.tenant });

export function rehearse() {
  const form = S.form, request = form?.request, last = form?.rehearsal;
  if (!request || form.sent || S.lost || !S.me || (last?.key === request.key && !(last.again < Date.now()))) return;
  // The cluster changes while a form is open. The last answer stays in view until the next one is there.
  const rehearsal = form.rehearsal = { ...last?.key === request.key && last, key: request.key, again: Infinity };
  const target = currentTarget();
  clearTimeout(timer);
  timer = setTimeout(async () => {
    const path = `${request.path}${request.path.includes('?') ? '&' : '?'}dry_run=true`;
    const [answer, problem] = await ask(request.method, path, { body: request.dryBody, ...target }).then((got) => [got], (refusal) => [null, refusal]);
    change(() => Object.assign(rehearsal, { answer, problem, again: Date.now() + (problem && problem.status !== 422 ? 3e3 : 15e3) }));
  }, PAUSE);
}

/**
 * Deletes resources in order, and stops at the first failure.
 * @type {(resources: {label: string, path: string}[], target: object) => Promise<void>}
 */
async function deleteAll(resources, target) {
  for (const { label, path } of resources) {
    await ask('DELETE', path, target).catch((problem) => {
      if (problem.status !== 404) throw { ...problem, detail: `Failed to delete ${label}, so the remaining changes were not applied: ${problem.detail}` };
    });
  }
}

// `revision` is that of the thing as the form has shown it.
export async function send(revision, followUps = [], deletesFirst = [], sendsFirst = []) {
  const form = S.form, { method, path, body, key } = form.request, target = currentTarget();
  // A request whose answer was lost is repeated with its key, and so takes effect once.
  if (form.once?.key !== key) form.once = { key, id: crypto.getRandomValues(new Uint32Array(4)).join('-') };
  const headers = { 'Idempotency-Key': form.once.id, ...revision != null && { 'If-Match': `"${revision}"` } };
  change(() => Object.assign(form, { sent: {}, problem: null }));
  try {
    await deleteAll(deletesFirst, target);
    for (const [firstMethod, firstPath, firstBody] of sendsFirst) await ask(firstMethod, firstPath, { body: firstBody, ...target });
    form.sent = { answer: await ask(method, path, { body, headers, ...target }), followUps: await sendFollowUps(followUps, target) };
  } catch (problem) {
    Object.assign(form, { sent: null, problem, rehearsal: null }, problem.code !== 'silent' && problem.status !== 504 && { once: null });
  }
  outdateAll(paged(T('machines')));
  if (form.sent && S.form === form && form.described.next) io.go(href(form.described.next(form.sent.answer)));
  change({});
}

/**
 * Sends a request that has no form. Resolves to its problem, if any.
 * @type {(request: [method: string, path: string, body?: object]) => Promise<object | undefined>}
 */
export async function act([method, path, body]) {
  const problem = await ask(method, path, { body }).then(() => undefined, (refusal) => refusal);
  outdateAll(paged(T('machines')));
  return problem;
}
