// Domains: where front doors lead them, their certificates, and which ones the tenant owns.
import { T, cli, items, one } from './state.js';
import { acts, age, joined, listing, opens, section, state, table, to } from './parts.js';
import { certificateSections, certificateState, hostName } from './certificates.js';
import { simple } from './form.js';
import { domainLink } from './links.js';
import { routePage } from './route-traffic.js';
import { routesSection } from './routes.js';

export function domains(route, text) {
  if (route) return routePage(route, text);
  const owned = items(T('owned-domains')) || [];
  return listing('Domains', { path: T('domains'), list: items(T('domains'), 10e3), line: cli('ingress', 'list'), acts: [opens('Add domain', 'member', ['domain-add']), opens('Upload certificate', 'member', ['certificate-add'])],
    none: ['No routes yet', 'The ingress routes HTTP and HTTPS requests to machines by domain.', cli('service', 'update', 'web', '--domain', 'shop.example.org')],
    heads: ['Domain', 'State', '#Requests', '~Certificate', '~Machines', 'Access'],
    row: (d, ready = d.machines.filter((m) => m.ready).length) => [domainLink(d.domain), state(ready ? 'ok' : 'warn', `${ready}/${d.machines.length} ready`), `${+(d.requests_per_second || 0).toFixed(1)}/s`,
      certificateState(d.certificate), joined(d.machines.slice(0, 5).map((m) => to('machines', m.machine))), opens(d.login ? 'Members only' : 'Public', 'member', ['door-login', d.domain])] },
  routesSection(items(T('domains'))),
  certificateSections(),
  owned.length > 0 && section('Owned domains', null, table('Owned domains', ['Domain', 'Verification', 'Age', ''], owned,
    (d) => [hostName(d.name, d.unicode), d.lapsed_ms ? state('warn', 'failing for ', age(d.lapsed_ms)) : d.proof, age(d.created_ms), acts(opens('Release domain', 'admin', ['domain-remove', d.name]))])));
}

const domain = { id: 'domain', label: 'Domain', needed: true };

export const forms = {
  'domain-add': () => ({ title: 'Add domain', up: ['domains'], fields: [domain], button: (v) => `Add ${v.domain}`, request: (v) => ['PUT', one('owned-domains', v.domain)], line: (v) => cli('domain', 'add', v.domain) }),
  'domain-remove': (name) => simple(`Release ${name}`, ['domains'], 'admin', ['DELETE', one('owned-domains', name)], cli('domain', 'remove', name), { intro: 'Machines that use this domain keep running.' }),
  'door-login': (name) => ({ title: `Access to ${name}`, up: ['domains'], role: 'member', button: 'Save', fields: [{ id: 'login', label: 'Access', list: [['members', 'Members only (login required)'], ['none', 'Public']] }],
    request: (v) => ['PUT', one('domains', name, '/login'), { login: v.login }], line: (v) => cli('ingress', 'update', name, '--login', v.login) }),
};
