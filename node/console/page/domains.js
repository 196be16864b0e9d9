// Domains: where front doors lead them, their certificates, and which ones the tenant owns.
import { S, T, cli, items, one } from './state.js';
import { h, acts, age, joined, listing, note, opens, section, state, table, to } from './parts.js';
import { simple } from './form.js';

function certificateState(c) {
  if (!c) return note('none');
  if (c.trouble) return h('span.text', state(c.until_ms > S.now ? 'warn' : 'bad', 'not well'), ` ${c.trouble}`);
  return !c.until_ms ? state('busy', 'ordered') : c.until_ms < S.now ? state('bad', 'has ended') : state('ok', 'valid for ', age(c.until_ms));
}

export function domains() {
  const certificates = items(T('certificates')) || [], owned = items(T('owned-domains')) || [];
  return listing('Domains', { path: T('domains'), list: items(T('domains'), 10e3), line: cli('door', 'list'), acts: [opens('Own a domain', 'member', ['domain-add']), opens('Give a certificate', 'member', ['certificate-add'])],
    none: ['No domain leads here yet', 'Front doors lead HTTP and HTTPS to machines by their domains.', cli('service', 'update', 'web', '--domain', 'shop.example.org')],
    heads: ['Domain', 'State', '#Requests', '~Certificate', '~Machines', 'For'],
    row: (d, ready = d.machines.filter((m) => m.ready).length) => [d.domain, state(ready ? 'ok' : 'warn', `${ready} of ${d.machines.length} ready`), `${+(d.requests_per_second || 0).toFixed(1)}/s`,
      certificateState(d.certificate), joined(d.machines.slice(0, 5).map((m) => to('machines', m.machine))), opens(d.login ? 'Members' : 'Everybody', 'member', ['door-login', d.domain])] },
  certificates.length > 0 && section('Certificates', null, table('Certificates', ['Domain', '~State', 'From', ''], certificates,
    (c) => [c.domain, certificateState(c), c.given ? 'given' : 'ACME', acts(opens('Delete', 'member', ['certificate-delete', c.domain]))])),
  owned.length > 0 && section('Owned', null, table('Owned domains', ['Domain', 'Proof', 'Since', ''], owned,
    (d) => [d.name, d.lapsed_ms ? state('warn', 'gone for ', age(d.lapsed_ms)) : d.proof, age(d.created_ms), acts(opens('Give up', 'admin', ['domain-remove', d.name]))])));
}

const domain = { id: 'domain', label: 'Domain', needed: true };

export const forms = {
  'domain-add': () => ({ title: 'Own a domain', up: ['domains'], fields: [domain], button: (v) => `Own ${v.domain}`, request: (v) => ['PUT', one('owned-domains', v.domain)], line: (v) => cli('domain', 'add', v.domain) }),
  'domain-remove': (name) => simple(`Give up ${name}`, ['domains'], 'admin', ['DELETE', one('owned-domains', name)], cli('domain', 'remove', name), { intro: 'Machines that use it go on.' }),
  'door-login': (name) => ({ title: `Who gets to ${name}`, up: ['domains'], role: 'member', button: 'Set the login', fields: [{ id: 'login', label: 'For', list: [['members', 'Members, after a login'], ['none', 'Everybody']] }],
    request: (v) => ['PUT', one('domains', name, '/login'), { login: v.login }], line: (v) => cli('door', 'update', name, '--login', v.login) }),
  'certificate-add': () => ({ title: 'Give a certificate', up: ['domains'], button: 'Use this certificate',
    fields: [domain, { id: 'chain', label: 'Certificate', needed: true, area: 6, help: 'PEM, with those of its issuers' }, { id: 'key', label: 'Key', needed: true, area: 6, help: 'PEM' }],
    request: (v) => ['PUT', one('certificates', v.domain), { chain: v.chain, key: v.key }], line: (v) => cli('certificate', 'add', v.domain, '--cert', 'chain.pem', '--key', 'key.pem') }),
  'certificate-delete': (name) => simple(`Delete the certificate of ${name}`, ['domains'], 'member', ['DELETE', one('certificates', name)], cli('certificate', 'delete', name)),
};
