// Every change is a form: its fields, what the node's dry run says, the command that does the same, then the progress.
//
// A form is described by
//   title, up (the page to go back to), role, intro
//   fields: [{ id, label, help, now, start, list, area, check, secret }]: `now` is the present value of something that exists
//   request(values, changed): [method, path, body, the body of the dry run if it differs]; it throws a Mistake for what cannot be sent
//   line(values, changed), button(values, answer), says(answer, values): the command, the label, and sentences about the dry run
//   revision: of the thing, or a function of the dry run's answer;  confirm: a name to type;  result(answer): what to show at the end
//   deletesFirst: [{ label, path }]: resources to delete before the request is sent;  sendsFirst(values): requests that precede it
//   remedies(problem): buttons that remove obstacles;  next(answer): the page that opens after success
import { S, change, get, io, refusal, seesCluster } from './state.js';
import { h, action, acts, button, command, icon, mark, note, page, progress, told } from './parts.js';
import { Mistake, capital, date, many, phaseText, shareDone, span } from './words.js';

const line = (tone, ...text) => h('li.line', tone ? mark(tone) : icon('done'), h('span.lines', ...text));
const unconfirmedLine = ({ count, nodes, until }) => line('unknown',
  `Revocation not confirmed by ${many(count, 'node')}${nodes ? ` (${nodes})` : ''}, which may accept the revoked access until ${until ? date(until) : 'reconnected'}.`);

function control(field, value, put) {
  const props = { id: `field-${field.id}`, 'aria-describedby': field.help && `help-${field.id}`, disabled: !!S.form.sent, oninput: (e) => put(field.check ? e.target.checked : e.target.value) };
  if (field.check) return h('input', { ...props, type: 'checkbox', checked: !!value });
  if (field.list) { // what was chosen stays in view, also when it is no longer offered
    const options = field.list.map((it) => [it].flat());
    return h('select', props, (options.some(([v]) => v === value) ? options : [[value], ...options]).map(([v, label = v]) => h('option', { value: v, selected: v === value }, label)));
  }
  const typed = { ...props, value, autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false' };
  return field.area ? h('textarea', { ...typed, rows: field.area }) : h('input', { ...typed, type: field.secret ? 'password' : 'text' });
}

function differences(fields, before, values) {
  const rows = (text, others) => text.split('\n').filter((l) => l && !others.split('\n').includes(l)).join('\n');
  return fields.map((f) => {
    const [old, now] = [before[f.id], values[f.id]].map((v) => String(f.list?.find((it) => it[0] === v && Array.isArray(it))?.[1] ?? v));
    const [gone, come] = f.area ? [rows(old, now), rows(now, old)] : [old, now];
    return h('li', h('span.soft', f.label), h('span.lines', gone && [h('del', gone), ' → '], h('ins', come || 'none')));
  });
}

// Long work on a node, as it goes on.
export function operation(begun) {
  const path = `v1/operations/${begun.id}`;
  if (S.known.get(path)?.problem?.status === 404) return h('ul.checks', line('unknown', 'The operation status is no longer available. Check the resource for the result.'));
  const last = S.known.get(path)?.value || begun, op = last.state === 'running' ? get(path, 500) || begun : last;
  const end = { done: ['', op.outage_ms == null ? 'Done.' : `Done. Downtime: ${op.outage_ms} ms.`], cancelled: ['off', 'Cancelled.'],
    failed: ['bad', op.error && told(op.error)], running: ['busy', `In progress for ${span(S.now - op.created_ms)}: ${phaseText(op)}`] }[op.state];
  return [h('ul.checks', (op.notes || []).slice(-50).map((text) => line('', text)), (op.moves || []).slice(-50).map(move), line(...end)),
    op.state === 'running' && shareDone(op) > 0 && progress(shareDone(op), 'Progress')];
}
export function move({ tenant, machine, from, to, reason, predicted_outage_ms: outage, checks = [] }) {
  const name = seesCluster() ? `${tenant}/${machine}` : machine, route = seesCluster() ? `${from} → ${to}` : 'to another node';
  return [line(to && !reason ? '' : 'warn', to ? [`${name}: ${route}`, outage != null && `, about ${outage} ms of downtime`, reason && `; ${reason}`] : `${name} cannot move: ${reason}`),
    checks.filter((check) => !check.passed).map((check) => line('warn', check.reason))];
}
// The sentences of a plan for a project or an app.
export const plan = ({ changes = [], losses = [], remarks = [], notes = [] }) => [
  changes.filter((c) => c.action !== 'keep').map((c) => line('', `${capital(c.action)} ${c.kind} ${c.name}`, c.fields?.length > 0 && note(` ${c.fields.join(', ')}`))),
  changes.every((c) => c.action === 'keep') && line('', notes.length ? 'No changes will be applied' : 'Already up to date'),
  losses.map((text) => line('bad', text)), [...remarks, ...notes].map((text) => line(text.startsWith('rolling back ') ? '' : 'warn', text))];
export const sentences = (...texts) => texts.flat().filter(Boolean).map((text) => line('', text));
export const warning = (text) => line('warn', text);

function prepare(described, values, changed) {
  try {
    const { fields = [] } = described, absent = fields.find((f) => f.needed && values[f.id] === '');
    if (absent) return { hint: `${absent.label} is required.` };
    if (fields.some((f) => 'now' in f) && !changed.length) return { hint: 'No changes yet. Edit a field to see a preview.' };
    const [method, path, body, dryBody = body] = described.request(values, changed);
    return { request: { method, path, body, dryBody, key: JSON.stringify([method, path, body]) }, typed: described.line(values, changed) };
  } catch (error) {
    if (error instanceof Mistake) return { mistake: error.message };
    throw error;
  }
}

export function form(described) {
  const { fields = [], role = 'member' } = described, state = S.form, put = (id) => (value) => change(() => { state.values[id] = value; state.problem = null; });
  // What the fields were when the form was opened. If they are different by now, somebody else has changed them.
  const present = Object.fromEntries(fields.filter((f) => 'now' in f).map((f) => [f.id, f.now])), before = state.before ||= present;
  const shown = { ...Object.fromEntries(fields.map((f) => [f.id, f.start ?? before[f.id] ?? (f.list ? [f.list[0] ?? ''].flat()[0] : '')])), ...state.values };
  const values = { ...shown, ...Object.fromEntries(fields.filter((f) => !f.area && !f.check && !f.secret).map((f) => [f.id, shown[f.id].trim()])) };
  const changed = fields.filter((f) => f.id in before && values[f.id] !== before[f.id]), others = fields.filter((f) => f.id in before && f.now !== before[f.id]);
  const { request, typed, hint, mistake } = prepare(described, values, changed);
  state.request = refusal(role) ? null : request;
  const { answer, problem } = request && state.rehearsal?.key === request.key ? state.rehearsal : {};
  const why = refusal(role) || mistake || problem?.detail || (others.length > 0 && 'the resource changed while you were editing') || (!answer && 'the change has not been validated yet')
    || described.against?.(answer, values) || (described.confirm && state.values.confirm !== described.confirm && `type ${described.confirm} to confirm`) || undefined;
  const send = () => io.send(typeof described.revision === 'function' ? described.revision(answer) : described.revision, described.followUps?.(values), described.deletesFirst, described.sendsFirst?.(values));
  const label = typeof described.button === 'function' ? described.button(values, answer) : described.button;
  const field = (f) => h('div.field', { key: f.id, class: f.check && 'check' }, h('label', { for: `field-${f.id}` }, f.label, changed.includes(f) && h('span.end.changed', 'changed')),
    control(f, shown[f.id] ?? '', put(f.id)), f.help && h('p.note', { id: `help-${f.id}` }, f.help));
  const preview = () => [h('h2', 'Preview'), described.intro && h('p', described.intro), hint && h('p.soft', hint),
    h('ul.rows', differences(changed, before, values)), described.preview?.(values),
    h('ul.checks', { 'aria-live': 'polite' }, mistake && line('bad', mistake), problem && line('bad', told(problem)),
      answer && (described.says?.(answer, values) || line('', 'Validation passed')), state.request && !answer && !problem && line('busy', 'Validating…'),
      state.problem && line('bad', state.problem.code === 'revision' ? 'Not applied: the resource has just changed. Review the preview and try again.' : told(state.problem)),
      refusal(role) && line('unknown', `Unavailable: ${refusal(role)}.`)),
    h('div.remedies', described.remedies?.(problem)),
    others.length > 0 && h('div', { role: 'alert' }, h('h3', 'This resource changed while you were editing'), h('ul.rows', differences(others, before, present)),
      action('Continue with these changes', '', () => change({ form: { ...state, before: present } }))),
    typed && [h('h3', 'Equivalent command'), command(typed)],
    described.confirm && field({ id: 'confirm', label: `Type ${described.confirm} to confirm` }), acts(action(label, 'main', send, why), button('Back', described.up))];
  const sent = (got) => [h('h2', { tabindex: -1, id: 'sent' }, 'Submitted'), h('div', { 'aria-live': 'polite' }, !got ? h('p.soft', 'Waiting for the node…')
    : described.result?.(got) || (got.phase != null ? operation(got) : h('ul.checks', line('', 'Request accepted.')))),
  Object.hasOwn(got ?? {}, 'unconfirmed') && h('ul.checks', { role: 'alert' }, unconfirmedLine(got.unconfirmed)),
  h('ul.checks', state.sent.followUps?.map((it) => (it.problem ? line('bad', `${it.label} failed: `, told(it.problem)) : line('', `${it.label} requested.`)))),
  got && acts(button(described.after ? 'View' : 'Back', described.after?.(values) || described.up, 'main'))];
  return page(described.title, { up: described.up, sub: !state.sent && 'No changes are applied until you submit.' },
    h('div.form', { key: 'form', class: described.layout }, fields.length > 0 && h('form', { onsubmit: (e) => e.preventDefault() }, described.before, fields.map(field)),
      h('section.preview', { key: state.sent ? 'sent' : 'preview' }, state.sent ? sent(state.sent.answer) : preview())));
}

// A form without fields.
export const simple = (title, up, role, request, typed, more) => ({ title, up, role, button: title, request: () => request, line: () => typed, ...more });
