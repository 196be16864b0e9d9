// The form that removes a member. Like `member remove`, it lists the access that would remain, and can revoke it.
import { S, cli, get, one, paged } from './state.js';
import { h } from './parts.js';
import { sentences, warning } from './form.js';

/**
 * @typedef {{id: string, role: string, made_by: string, name?: string, tenant?: string, member?: string}} Token
 * @typedef {{label: string, path: string}} Access A resource, and the path that deletes it.
 */

/** @type {(tenant: string, ...rest: string[]) => string} */
const tenantPath = (...parts) => `v1/tenants/${parts.map(encodeURIComponent).join('/')}`;
/** @type {(token: Token) => string} */
const subjectOf = ({ tenant = '', member, id }) => (member ? `member ${tenant}/${member}` : `token ${tenant}/${id}`);
/** @type {(token: Token) => string} */
const tokenLabel = ({ role, id, name, member, tenant }) => [
  `${role} token ${id}`, name && `(${name})`, member && `of member ${member}`, tenant && `in tenant ${tenant}`,
].filter(Boolean).join(' ');
/**
 * Reduces an audit subject, `CREDENTIAL[ (NAME)][ from ADDRESS]`, to its credential.
 * @type {(subject: string) => string}
 */
const credential = (subject) => subject.split(/ \(| from /)[0];

class Inventory {
  /** @type {string[]} Ends with the member. */
  owned = [];
  /** @type {Access[]} Each resource follows the token that created it. */
  created = [];
  /** @type {Access[]} Roles in other tenants. */
  roles = [];
  /** @type {string[]} Stays with any option. */
  remaining = [];
  /** @type {string | undefined} Why the lists are incomplete. */
  gap;

  /**
   * @param {string} name
   * @param {boolean} coversAllTenants
   */
  constructor(name, coversAllTenants) {
    const tenants = this.list(paged('v1/tenants'));
    const scope = new Set([S.tenant]);
    for (const { name: tenant } of tenants.filter((it) => it.name !== S.tenant)) {
      const member = this.list(paged(tenantPath(tenant, 'members'))).find((it) => it.name === name);
      if (!member) continue;
      this.roles.push({ label: `role ${member.role} in tenant ${tenant}`, path: tenantPath(tenant, 'members', name) });
      if (coversAllTenants) scope.add(tenant);
    }
    /** The member's audit subjects. */
    this.members = new Set([...scope].map((tenant) => `member ${tenant}/${name}`));
    /** `members`, and the audit subjects of the tokens in `created`. */
    this.creators = new Set(this.members);
    this.addTokens();
    // The loop also visits the subtenants that it adds.
    for (const tenant of scope) {
      for (const child of tenants) if (child.parent === tenant) scope.add(child.name);
      this.addVpnClients(tenant);
      this.addSinks(tenant);
    }
  }

  /** @type {(path: string) => object[]} */
  list(path) {
    const found = get(path)?.items;
    const problem = S.known.get(path)?.problem;
    if (problem) this.gap = `failed to list all access: ${problem.detail}`;
    else if (!found) this.gap ??= 'the lists are still loading';
    return found ?? [];
  }

  /** @param {string} subject An audit subject. */
  isCreator(subject) {
    return this.creators.has(credential(subject));
  }

  /** Follows chains of tokens that created tokens. */
  addTokens() {
    const others = [];
    for (const token of this.list(paged('v1/api-tokens'))) {
      if (this.members.has(subjectOf(token))) this.owned.push(tokenLabel(token));
      else others.push(token);
    }
    for (;;) {
      const at = others.findIndex((it) => this.isCreator(it.made_by));
      if (at < 0) return;
      const [token] = others.splice(at, 1);
      if (token.id === S.me.token?.id) {
        this.remaining.push(`${tokenLabel(token)} (used by your session; replace it)`);
        continue;
      }
      // All tokens of another member share one subject, whose resources belong to that member.
      if (!token.member) this.creators.add(subjectOf(token));
      this.created.push({ label: tokenLabel(token), path: `v1/api-tokens/${encodeURIComponent(token.id)}` });
    }
  }

  /** @param {string} tenant */
  addVpnClients(tenant) {
    for (const { name, made_by: creator } of this.list(paged(tenantPath(tenant, 'vpn-clients')))) {
      const label = `VPN client ${name} in tenant ${tenant}`;
      const client = { label, path: tenantPath(tenant, 'vpn-clients', name) };
      if (this.members.has(credential(creator))) this.owned.push(label);
      else if (this.isCreator(creator)) this.created.push(client);
    }
  }

  /** @param {string} tenant */
  addSinks(tenant) {
    const query = `tenant=${encodeURIComponent(tenant)}`;
    for (const { name, target } of this.list(paged(`v1/sinks?${query}`))) {
      const label = `sink ${name} to ${target} in tenant ${tenant}`;
      // Only the events record who saved a sink.
      const saved = this.list(`v1/events?follow=false&${query}`)
        .findLast((it) => it.kind === 'put-sink' && it.tenant === tenant && it.subject === name);
      if (!saved) this.remaining.push(`${label} (creator unknown)`);
      else if (this.isCreator(saved.actor ?? '')) this.created.push({ label, path: `v1/sinks/${encodeURIComponent(name)}?${query}` });
    }
  }
}

/** @type {(title: string, lines: unknown[]) => unknown} */
const group = (title, lines) => lines.length > 0 && [h('h3', title), h('ul.checks', lines)];
/** @type {(list: Access[]) => string[]} */
const labels = (list) => list.map((it) => it.label);

/** @param {string} name */
export function removeMemberForm(name) {
  const { revoke, everywhere } = S.form.values;
  const { owned, created, roles, remaining, gap } = new Inventory(name, !!everywhere);
  // Creators go last, so that a second attempt after a failure still finds their resources.
  const revoked = [...revoke ? [...created].reverse() : [], ...everywhere ? roles : []];
  const kept = [...labels([...created, ...roles].filter((it) => !revoked.includes(it))), ...remaining];
  const stillActive = group('Not revoked', kept.map(warning));
  return {
    title: `Remove ${name} from ${S.tenant}`,
    up: ['people'],
    role: 'admin',
    button: `Remove ${name}`,
    fields: [
      { id: 'revoke', label: `Also revoke the tokens, VPN clients and sinks that ${name} created`, check: true },
      { id: 'everywhere', label: `Also remove ${name} from the other tenants that you manage`, check: true },
    ],
    preview: () => [
      gap && h('ul.checks', warning(`This preview is incomplete: ${gap}`)),
      group('Revoked with the member', sentences(owned, labels(revoked))),
      stillActive,
    ],
    // A failed list must not prevent an urgent removal.
    against: () => (revoke || everywhere) && gap,
    deletesFirst: revoked,
    request: () => ['DELETE', one('members', name)],
    line: () => cli('member', 'remove', name, !!revoke && '--revoke-created', !!everywhere && '--all-tenants'),
    result: () => [h('ul.checks', sentences('Done.')), stillActive],
  };
}
