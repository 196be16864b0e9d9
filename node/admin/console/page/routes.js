// The options of ingress routes. A spec stores each route as one line: `example.org/api=8080 sticky timeout=5m`.
import { cli, get, one } from './state.js';
import { h, acts, note, opens, section, table, to } from './parts.js';
import { lines, words } from './words.js';

/** @typedef {Record<string, string | boolean>} Options Repeated options have one value per line. */
/** @typedef {{kind: string, name: string, path: string, options: string, legacy_loopback?: boolean}} Route */

const PROTOCOLS = [['', 'HTTP'], ['https', 'HTTPS'], ['h2c', 'gRPC or HTTP/2 without TLS'], ['h2', 'gRPC or HTTP/2 with TLS']];
const ON_OFF = [['', 'On'], ['off', 'Off']];
const SOURCES = [['', 'Default'], ['network', 'Network address'], ['loopback', 'Loopback (127.0.0.1)']];
const FIELDS = [
  { id: 'protocol', label: 'Backend protocol', list: PROTOCOLS },
  { id: 'timeout', label: 'Response timeout', help: 'From 1s to 24h. Default: 60s' },
  { id: 'redirect', label: 'Redirect to', help: 'Example: example.org' },
  { id: 'header', label: 'Response headers', area: 3, help: 'Name: value, one per line. An empty value removes the header' },
  { id: 'sticky', label: 'Sticky sessions', check: true },
  { id: 'strip-prefix', label: 'Strip the path prefix', check: true },
  { id: 'slash-redirect', label: 'Add a slash to a stripped prefix', list: ON_OFF },
  { id: 'compress', label: 'Compress responses', check: true },
  { id: 'open', label: 'Open paths', area: 2, help: 'Public paths of a members-only domain, one per line' },
  { id: 'bearer', label: 'Accept member tokens as bearer tokens', check: true },
  { id: 'preflight', label: 'Allow CORS preflight without a login', check: true },
  { id: 'allow', label: 'Allowed addresses', area: 2, help: 'One address or subnet per line. Default: all' },
  { id: 'rate', label: 'Rate limit', help: 'Requests per client. Examples: 10/s, 600/m' },
  { id: 'burst', label: 'Burst', help: 'Requests that a client may send at once' },
  { id: 'basic-auth', label: 'Basic authentication', area: 2, help: 'One USER:HASH per line, from smartnode ingress hash-password USER' },
  { id: 'forward-auth', label: 'Forward authentication', help: 'URL of one of your routes. Example: https://auth.example.org/verify' },
  { id: 'auth-header', label: 'Headers from the authentication service', area: 2, help: 'One name per line' },
  { id: 'request-header', label: 'Request headers', area: 2, help: 'Name: value, one per line. An empty value removes the header' },
  { id: 'keep-header', label: 'Headers from trusted proxies', area: 2, help: 'One name per line' },
  { id: 'max-body', label: 'Request body limit', help: 'Example: 10M' },
  { id: 'buffer', label: 'Buffer request bodies', check: true },
  { id: 'keep-alive', label: 'Backend keep-alive', help: 'Idle time from 1s to 24h, or off' },
  { id: 'allow-http', label: 'Serve plain HTTP, including passwords and logins', check: true },
  { id: 'verify', label: 'Verify the backend certificate', help: 'The name in the certificate, or "on" for this domain' },
  { id: 'verify-ca', label: 'Trusted CAs', area: 2, help: 'PEM certificates. Default: public CAs' },
  { id: 'verify-pin', label: 'Pinned certificates', area: 2, help: 'One SHA-256 fingerprint per line' },
  { id: 'access-log', label: 'Access log', list: ON_OFF },
  { id: 'source', label: 'Source address', list: SOURCES, help: 'Default: network, or loopback for routes from before version 0.6' },
];

/** @type {(route: string) => Options} */
export function parseOptions(route) {
  const options = Object.fromEntries(FIELDS.map(({ id, check }) => [id, check ? false : '']));
  for (const [, name, quoted, plain] of route.matchAll(/ ([a-z-]+)(?:="((?:\\.|[^"\\])*)"|=(\S*))?/g)) {
    const value = quoted?.replace(/\\(.)/g, '$1') ?? plain ?? (name === 'verify' ? 'on' : true);
    options[name] = options[name] ? `${options[name]}\n${value}` : value;
  }
  return options;
}

/** Puts the base64 text of each PEM certificate on one line. */
const unwrapPem = (text) => text.replace(/-+BEGIN CERTIFICATE-+([^-]*)-+END CERTIFICATE-+/g, (_, body) => body.replace(/\s/g, ''));

/** @type {(route: string, options: Options) => string} */
export function withOptions(route, options) {
  const quoted = (text) => (/[\s"\\]/.test(text) ? `"${text.replace(/["\\]/g, '\\$&')}"` : text);
  const parts = FIELDS.flatMap(({ id, check }) => {
    if (check) return options[id] ? [id] : [];
    return lines(id === 'verify-ca' ? unwrapPem(options[id]) : options[id]).map((line) => `${id}=${quoted(line.trim())}`);
  });
  return [route.split(' ')[0], ...parts].join(' ');
}

/**
 * Reads one route per line. Domains without options may also share a line.
 * @type {(text: string) => string[]}
 */
export const routeList = (text) => lines(text).flatMap((line) => (
  words(line).every((word) => /^[^=/]+\./.test(word)) ? words(line) : [line.trim()]));

/** Hashes and certificates are too long for a table. */
export const shortOptions = (options) => options.replace(/(basic-auth=[^:\s]+|verify-ca|verify-pin)[:=]\S+/g, '$1');

/** @param {{domain: string, routes?: Route[]}[]} [domains] */
export function routesSection(domains = []) {
  const routes = domains.flatMap((it) => (it.routes ?? []).map((route) => ({ ...route, address: it.domain + route.path })));
  const summary = (text) => (text ? h('span.text', text) : note('none'));
  const row = ({ address, kind, name, options, legacy_loopback }) => [to('domains', address), to(`${kind}s`, name),
    summary(`${shortOptions(options)}${legacy_loopback ? ' (connects from 127.0.0.1)' : ''}`.trim()),
    acts(opens('Edit options', 'deployer', ['route-change', kind, name, address]))];
  return routes.length > 0 && section('Routes', null, table('Routes', ['Route', 'Target', '~Options', ''], routes.map(row)));
}

/** @type {(kind: string, name: string, address?: string) => object | undefined} */
function changeForm(kind, name, address = '') {
  const isService = kind === 'service';
  const path = one(isService ? 'services' : 'machines', name);
  const target = get(path, 2e3);
  if (!target) return undefined;
  const { domains = [], labels } = isService ? target.spec.machine : target.spec;
  const isEdited = (route) => route.split(/[= ]/)[0] === address;
  const current = parseOptions(domains.find(isEdited) ?? '');
  const edited = (values) => domains.map((route) => (isEdited(route) ? withOptions(route, values) : route));
  const patch = (machine) => ({ spec: isService ? { machine } : machine });
  return {
    title: `Options of ${address}`,
    up: ['domains'],
    role: 'deployer',
    revision: target.revision,
    intro: labels?.project && `The next deployment of project ${labels.project} may overwrite this change.`,
    fields: FIELDS.map((field) => ({ ...field, now: current[field.id] })),
    against: () => !domains.some(isEdited) && `${name} no longer has this route`,
    button: (values, dry) => (isService && dry?.changes.by_replacement.length ? 'Start rolling update' : 'Apply'),
    request: (values) => ['PATCH', path, patch({ domains: edited(values) })],
    line: (values) => cli(isService ? 'service' : 'machine', 'update', name, edited(values).map((route) => ['--domain', route])),
  };
}

export const forms = { 'route-change': changeForm };
