// Certificates, and the DNS records that their validation needs.
import { S, T, bare, cli, get, items, one, seesCluster } from './state.js';
import { h, acts, age, copy, note, opens, section, state, table } from './parts.js';
import { sentences, simple } from './form.js';
import { Mistake } from './words.js';

/** @typedef {{name: string, type: string, value: string}} DnsRecord */
/** @typedef {{zone: string, nameserver?: string, port?: number, records?: DnsRecord[]}} Zone */
/** @typedef {Record<string, string>} Values */
/**
 * @typedef {object} Certificate
 * @property {string} domain
 * @property {string} [unicode]
 * @property {boolean} given
 * @property {number} [until_ms]
 * @property {string} [issuer]
 * @property {string} [trouble]
 * @property {string} [pending]
 * @property {DnsRecord} [dns_record]
 * @property {number} revision 0 before the first order
 */

const ZONE_PATH = 'v1/acme-dns';
const REFRESH_MS = 10e3;

/**
 * Shows an international name in both forms, since letters of different scripts can look the same.
 * @type {(ascii: string, unicode?: string) => unknown}
 */
export const hostName = (ascii, unicode) => (unicode ? [h('bdi', unicode), note(` ${ascii}`)] : ascii);

/** @param {Certificate} [certificate] */
export function certificateState(certificate) {
  if (!certificate) return note('none');
  const { until_ms: until = 0, trouble } = certificate;
  if (trouble) return state(until > S.now ? 'warn' : 'bad', 'error');
  if (!until) return state('busy', 'pending');
  return until < S.now ? state('bad', 'expired') : state('ok', 'valid for ', age(until));
}

/** @param {Certificate} it */
function certificateRow(it) {
  return [
    hostName(it.domain, it.unicode),
    [certificateState(it), it.pending && h('p.note', it.pending), it.trouble && h('p.text', it.trouble)],
    [it.given ? 'uploaded' : 'ACME', it.issuer && h('p.note', it.issuer)],
    acts(it.revision > 0 && opens('Delete', 'member', ['certificate-delete', it.domain])),
  ];
}

/** @type {(label: string, records: DnsRecord[]) => unknown} */
function recordTable(label, records) {
  /** @param {string} text */
  const copyable = (text) => [h('code', text), copy(text, `Copy ${text}`)];
  const rows = records.map((it) => [copyable(it.name), it.type, copyable(it.value)]);
  return table(label, ['~Name', 'Type', '~Value'], rows);
}

function zoneSection() {
  /** @type {Zone | undefined} */
  const zone = get(ZONE_PATH, REFRESH_MS);
  const text = zone
    ? `Ingress nodes answer on port ${zone.port ?? 53}. Create these records, with the nodes' public addresses.`
    : 'Disabled. Wildcard certificates need a subdomain that is delegated to the ingress nodes.';
  return section(
    'DNS validation',
    acts(opens('Set zone', 'operator', ['acme-dns']), zone && opens('Disable', 'operator', ['acme-dns-off'])),
    h('p.soft', text),
    zone && recordTable('Delegation records', zone.records || []),
  );
}

export function certificateSections() {
  /** @type {Certificate[]} */
  const all = items(T('certificates'), REFRESH_MS) || [];
  const relevant = all.filter((it) => it.pending || it.domain.startsWith('*.')).flatMap((it) => it.dns_record || []);
  // A wildcard shares its record with its parent.
  const records = [...new Map(relevant.map((it) => [it.name, it])).values()];
  const advice = 'Wildcards need their record. Other domains need it only if port 80 is not public.';
  return [
    all.length > 0 &&
      section('Certificates', null, table('Certificates', ['Domain', '~State', 'Source', ''], all.map(certificateRow))),
    records.length > 0 && section('DNS records', null, h('p.soft', advice), recordTable('DNS records', records)),
    seesCluster() && zoneSection(),
  ];
}

function zoneForm() {
  /** @type {Zone | undefined} */
  const current = get(ZONE_PATH);
  const example = 'An unused subdomain, such as acme.example.org';
  const forwarding = 'Change this only if a router forwards public port 53 to another port';
  return {
    title: 'DNS validation',
    up: ['domains'],
    role: 'operator',
    button: 'Save',
    fields: [
      { id: 'zone', label: 'Zone', needed: true, start: current?.zone, help: example },
      { id: 'nameserver', label: 'Name server', start: current?.nameserver, help: 'Default: ns-ZONE' },
      { id: 'port', label: 'Port', needed: true, start: String(current?.port ?? 53), help: forwarding },
    ],
    /** @param {Values} values */
    request({ zone, nameserver, port }) {
      if (!/^\d{1,5}$/.test(port)) throw new Mistake('Port must be a number from 1 to 65535.');
      return ['PUT', ZONE_PATH, { zone, nameserver: nameserver || undefined, port: Number(port) }];
    },
    /** @param {Values} values */
    line: ({ zone, nameserver, port }) =>
      bare('certificate', 'dns', '--zone', zone, !!nameserver && ['--nameserver', nameserver], '--port', port),
    /** @param {Zone} zone */
    says: ({ records = [] }) => sentences(records.map((it) => `Needs the record ${it.name} ${it.type} ${it.value}`)),
  };
}

function disableForm() {
  const line = bare('certificate', 'dns', '--zone', 'off');
  const intro = 'Wildcard certificates will no longer be renewed.';
  return simple('Disable DNS validation', ['domains'], 'operator', ['DELETE', ZONE_PATH], line, { intro });
}

function uploadForm() {
  return {
    title: 'Upload certificate',
    up: ['domains'],
    button: 'Upload',
    fields: [
      { id: 'domain', label: 'Domain', needed: true },
      { id: 'chain', label: 'Certificate', needed: true, area: 6, help: 'PEM, including intermediate certificates' },
      { id: 'key', label: 'Private key', needed: true, area: 6, help: 'PEM' },
      { id: 'force', label: 'Replace even if untrusted or missing names', check: true },
    ],
    /** @param {Values} values */
    request: ({ domain, chain, key, force }) =>
      ['PUT', one('certificates', domain), { chain, key, ...force ? { force: true } : {} }],
    /** @param {Values} values */
    line: ({ domain, force }) =>
      cli('certificate', 'add', domain, '--cert', 'chain.pem', '--key', 'key.pem', !!force && '--force'),
  };
}

/** @param {string} name */
function deleteForm(name) {
  const request = ['DELETE', one('certificates', name)];
  return simple(`Delete certificate for ${name}`, ['domains'], 'member', request, cli('certificate', 'delete', name));
}

export const forms = {
  'acme-dns': zoneForm,
  'acme-dns-off': disableForm,
  'certificate-add': uploadForm,
  'certificate-delete': deleteForm,
};
