// Numbers, times and commands as people read and type them. Pure.

export function bytes(n) {
  const i = n < 1 ? 0 : Math.min(4, Math.floor(Math.log2(n) / 10)), x = n / 1024 ** i;
  return `${i && x < 10 ? +x.toFixed(1) : Math.round(x)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][i]}`;
}
export const percent = (x) => `${Math.round(x * 100)} %`;
export const number = (n) => String(n).replace(/\B(?=(\d{3})+$)/g, ',');
export const many = (n, word) => `${number(n)} ${word}${n === 1 ? '' : 's'}`;
export const cores = (millis) => `${+(millis / 1000).toFixed(millis < 100 ? 3 : 2)} CPU`;
export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);
export function span(ms) {
  const s = Math.max(0, Math.round(ms / 1000));
  const [size, unit] = s < 60 ? [1, 's'] : s < 3600 ? [60, 'min'] : s < 172800 ? [3600, 'h'] : [86400, 'd'];
  return `${Math.floor(s / size)} ${unit}`;
}
/** @param {{done_bytes: number, total_bytes: number, bytes_per_sec?: number, left_ms?: number}} progress */
export function transferred({ done_bytes: done, total_bytes: total, bytes_per_sec: rate, left_ms: left }) {
  const parts = [`${bytes(done)} of ${bytes(total)}`, rate != null && `${bytes(rate)}/s`, left != null && `${span(left)} left`];
  return parts.filter(Boolean).join(', ');
}
/**
 * How far an operation's transfer is, or else the whole operation, from 0 to 1.
 * @param {{progress?: {done_bytes: number, total_bytes: number}, progress_permille: number}} operation
 */
export const shareDone = ({ progress, progress_permille: permille }) => (progress ? progress.done_bytes / (progress.total_bytes || 1) : permille / 1000);
/** @type {(operation: {phase: string, progress?: object}) => string} */
export const phaseText = ({ phase, progress }) => (progress ? `${phase}, ${transferred(progress)}` : phase);
const two = (n) => String(n).padStart(2, '0');
export const time = (at, d = new Date(at)) => [d.getHours(), d.getMinutes(), d.getSeconds()].map(two).join(':');
export const date = (at, d = new Date(at)) => `${d.getFullYear()}-${two(d.getMonth() + 1)}-${two(d.getDate())} ${time(at)}`;
export const words = (text) => text.split(/[\s,]+/).filter(Boolean);
export const lines = (text) => text.split(/\r?\n/).filter((line) => line.trim());
/** @param {string} text */
export const withoutColours = (text) => text.replace(/\x1b\[[\d;:]*[mK]/g, '');
export const familiar = (reference) => reference.replace(/^docker\.io\/(library\/)?/, '');
export const imageOf = (thing, spec = thing.spec) => (thing.image_reference ? familiar(thing.image_reference) : spec.image);

// What was typed is wrong. Forms show its message.
export class Mistake extends Error {}
const refuse = (text, expected) => { throw new Mistake(`Invalid value “${text}”: expected ${expected}`); };

export const whole = (text) => (/^\d{1,15}$/.test(text) ? +text : refuse(text, 'a whole number'));
export function size(text) {
  const [, n, unit] = /^(\d+(?:\.\d{1,3})?) ?(?:([kmgt])(?:ib?)?|b)?$/i.exec(text) || refuse(text, 'a size such as 256MiB, 512m or 1.5GiB');
  return Math.floor(n * 1024 ** (unit ? 'kmgt'.indexOf(unit.toLowerCase()) + 1 : 0));
}
// A size without rounding, as size() reads it.
export function exact(n) {
  const i = [4, 3, 2, 1].find((power) => n % 1024 ** power === 0);
  return i ? `${n / 1024 ** i}${['', 'KiB', 'MiB', 'GiB', 'TiB'][i]}` : String(n);
}
export function millis(text) {
  const [, n, thousandths] = /^(\d+(?:\.\d{1,3})?)(m?)$/.exec(text) || refuse(text, 'a number of cores such as 0.5, 2 or 500m');
  return Math.round(thousandths ? n : n * 1000);
}
export function duration(text) {
  const [, n, unit] = /^(\d+)([smhd])$/.exec(text) || refuse(text, 'a duration such as 30m, 12h or 90d');
  return n * { s: 1e3, m: 6e4, h: 36e5, d: 864e5 }[unit];
}
export const named = (text) => (/^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$/.test(text) ? text : refuse(text, 'a name of 1-63 characters (a-z, 0-9 and inner hyphens)'));
export function port(text) {
  const [, ip, outer, inner, protocol, option] = /^(?:\[?(.+?)\]?:)?(\d+):(\d+)(?:\/(tcp|udp|proxy))?([/,]no-dnat)?$/.exec(text)
    || refuse(text, 'a port mapping such as 8080:80');
  return { ip, host_port: +outer, machine_port: +inner, protocol, no_dnat: option && true };
}
export function portText({ ip, host_port, machine_port, protocol = 'tcp', no_dnat }) {
  const suffix = [protocol !== 'tcp' && protocol, no_dnat && 'no-dnat'].filter(Boolean).join(',');
  return `${ip ? (ip.includes(':') ? `[${ip}]:` : `${ip}:`) : ''}${host_port}:${machine_port}${suffix && `/${suffix}`}`;
}

// Variables, one a line. A value with a line end or another control character is written as a string of JSON.
export const envText = (env = {}) => Object.entries(env).map(([k, v]) => `${k}=${/^"|[\0-\x1f]/.test(v) ? JSON.stringify(v) : v}`).join('\n');
export function env(text) {
  return new Map(lines(text).map((line) => {
    const [, key, value] = /^\s*([^=\s]+)=(.*)$/s.exec(line) || refuse(line, 'KEY=value');
    if (value[0] !== '"') return [key, value];
    try { return [key, JSON.parse(value)]; } catch { return refuse(value, 'a valid double-quoted string'); }
  }));
}

// One word of a shell, whatever it holds.
export function quote(word) {
  const text = String(word), hidden = /[\0-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]/g;
  if (/^[\w@%+=:,./-]+$/.test(text)) return text;
  if (text.search(hidden) < 0) return `'${text.replaceAll("'", "'\\''")}'`;
  const code = (c) => (c < '\x80' ? `%${c.charCodeAt(0).toString(16).padStart(2, '0')}` : encodeURIComponent(c)).replaceAll('%', '\\x');
  return `$'${text.replace(/['\\]/g, '\\$&').replace(hidden, code)}'`;
}
// The words of a line with quotes, as a shell splits it.
export function split(line) {
  const word = /(?:'[^']*'|"[^"]*"|[^\s'"])+/g;
  if (line.replace(word, '').trim()) refuse(line, 'a closing quote');
  return (line.match(word) || []).map((found) => found.replace(/'([^']*)'|"([^"]*)"/g, '$1$2'));
}
