// A node for views: it answers every path of the API's description with a sample of its schema.
import api from 'api.json';
import { S } from './state.js';
import { frame } from './frame.js';

export const HOSTILE = '<script>"\'$(x)\u202e';
export const check = (holds, what) => { if (!holds) throw new Error(what); };
export const same = (got, wanted) => check(JSON.stringify(got) === JSON.stringify(wanted), `${JSON.stringify(got)} is not ${JSON.stringify(wanted)}`);

function resolved(schema) {
  if (schema.$ref) return resolved(api.components.schemas[schema.$ref.split('/').pop()]);
  if (schema.oneOf) return resolved(schema.oneOf.find((it) => it.type !== 'null'));
  if (!schema.allOf) return schema;
  const parts = schema.allOf.map(resolved);
  return { type: 'object', properties: Object.assign({}, ...parts.map((it) => it.properties)), required: parts.flatMap((it) => it.required || []) };
}

// `turn` 0 has only what is required, 1 has lists of those, and later turns have everything, each with other words of enums.
function sample(given, turn) {
  const schema = resolved(given), type = [schema.type].flat()[0];
  if (schema.enum) return schema.enum[turn % schema.enum.length];
  if (type === 'array') return turn ? [sample(schema.items, turn), sample(schema.items, turn + 2 * (turn > 1))] : [];
  if (type !== 'object') return { string: HOSTILE, boolean: turn % 2 === 1 }[type] ?? turn;
  if (!schema.properties) return turn && schema.additionalProperties ? { [HOSTILE]: sample(schema.additionalProperties, turn) } : {};
  // Requests may leave out numbers that answers always have.
  const isAlways = (key) => schema.required?.includes(key) || schema.properties[key].type === 'integer';
  const keys = Object.keys(schema.properties).filter((key) => key !== 'next_cursor' && (turn > 1 || isAlways(key)));
  // A field that the API does not have is a mistake, and not just absent.
  const get = (object, key) => { check(typeof key !== 'string' || key in schema.properties || key in {} || ['tag', 'toJSON', 'length', 'phase'].includes(key), `no field ${String(key)} in ${schema.description}`); return object[key]; };
  return new Proxy(Object.fromEntries(keys.map((key) => [key, sample(schema.properties[key], turn)])), { get });
}

const ALL_SITES = /^v1\/sites\/all\//;

// The description of a request. It has to be there, with all its parameters.
export function described(method, address) {
  const [path, query = ''] = address.replace(ALL_SITES, '').replace(/^v1\/alerts(?!\/ack)/, 'v1/alarms').replace('v1/retained-', 'v1/kept-').split('?'), route = Object.keys(api.paths).find((it) => new RegExp(`^${it.replace(/\{\w+\}/g, '[^/]+')}$`).test(`/${path}`));
  const operation = api.paths[route]?.[method.toLowerCase()];
  check(operation, `the API has no ${method} ${path}`);
  for (const key of query.split('&').filter(Boolean).map((pair) => pair.split('=')[0])) check(operation.parameters.some((p) => p.name === key), `${path} takes no ${key}`);
  return operation;
}
export function answerOf(method, path, turn) {
  const { responses } = described(method, path), schema = (responses[200] || responses[202])?.content?.['application/json']?.schema;
  if (ALL_SITES.test(path)) return { items: sample(schema, turn).items.map((item) => ({ ...item, at_site: HOSTILE })), missing_sites: turn % 2 ? { [HOSTILE]: HOSTILE } : {} };
  return schema ? sample(schema, turn) : {};
}
export function checkBody(value, given, where) {
  const { properties, items, additionalProperties } = resolved(given);
  if (items) value.forEach((item) => checkBody(item, items, where));
  for (const [key, inner] of Object.entries((properties && !additionalProperties && value) || {})) {
    check(key in properties, `${where} takes no ${key}`);
    if (inner != null) checkBody(inner, properties[key], where);
  }
}

export const all = (tree) => (tree.tag ? [tree, ...tree.kids.flatMap(all)] : []);
export const text = (tree) => (tree.tag ? tree.kids.map(text).join('') : String(tree));

// Draws until the view has all that it wants.
export function draw(turn, change = () => {}) {
  for (;;) {
    const tree = { tag: 'div', props: {}, kids: frame() }, lacking = [...S.wanted.keys()].filter((path) => !S.known.has(path));
    if (!lacking.length) return tree;
    for (const path of lacking) {
      const value = answerOf(path.endsWith('?dry_run=true') ? 'POST' : 'GET', path, turn);
      change(path, value);
      S.known.set(path, { value, at: 1 });
    }
  }
}
export const visit = (path, me = { subject: 'root@n1', role: 'operator' }) => Object.assign(S, { me, path, now: 5, known: new Map(), form: null });
export const healthy = (path, value) => path === 'v1/status' && Object.assign(value, { writable: true, staleness_ms: 0 });
