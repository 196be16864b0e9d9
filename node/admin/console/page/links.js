// Links to the sites that the cluster serves.
import { T, items } from './state.js';
import { h } from './dom.js';

/**
 * Anything but a plain HTTP or HTTPS address stays text.
 * @type {(url: string, label?: string) => unknown}
 */
export function externalLink(url, label = url) {
  if (!/^https?:\/\/[a-z0-9.-]+(:\d+)?(\/[\w./~%+-]*)?$/i.test(url)) return label;
  return h('a.external', { href: url, target: '_blank', rel: 'noopener noreferrer' }, label);
}

/** @param {string} route `HOST[/PATH][=PORT]`, where the port is the machine's. */
export function domainLink(route) {
  const [address] = route.split(/[= ]/);
  const [host] = address.split('/');
  const domain = items(T('domains'))?.find((it) => it.domain === host);
  const path = address.slice(host.length);
  const label = domain?.unicode ? `${domain.unicode}${path} (${host})` : address;
  return externalLink((domain?.url || `http://${host}`) + path, label);
}

/**
 * Uses the ingress's scheme and port if the URL's host has a route.
 * @type {(url?: string) => unknown}
 */
export function siteLink(url) {
  const host = url?.replace(/^https?:\/\/|\/$/g, '');
  return url && (items(T('domains'), 10e3)?.some((it) => it.domain === host) ? domainLink(host) : externalLink(url));
}

/** @type {(app: {url?: string}) => unknown} */
export const appLink = (app) => app.url && domainLink(app.url.replace(/^https?:\/\//, ''));
