// Line diffs of compose files and variables.
import { h } from './dom.js';
import { many } from './words.js';

/** @typedef {{sign: ' ' | '-' | '+', text: string}} DiffLine */

// A larger changed region is shown as replaced.
const TABLE_CELLS_MAX = 1e6;
const SHOWN_LINES_MAX = 2000;
const CONTEXT_LINES = 2;

/** @type {(text: string) => string[]} */
const splitLines = (text) => (text ? text.replace(/\r?\n$/, '').split(/\r?\n/) : []);
/** @type {(sign: DiffLine['sign'], lines: string[]) => DiffLine[]} */
const signed = (sign, lines) => lines.map((text) => ({ sign, text }));

/**
 * Aligns two lists by their longest common subsequence.
 * @type {(old: string[], now: string[]) => DiffLine[]}
 */
function align(old, now) {
  if (old.length * now.length > TABLE_CELLS_MAX) return [...signed('-', old), ...signed('+', now)];
  const common = Array.from({ length: old.length + 1 }, () => new Uint16Array(now.length + 1));
  for (let i = old.length - 1; i >= 0; i--) {
    for (let j = now.length - 1; j >= 0; j--) {
      const skipping = Math.max(common[i + 1][j], common[i][j + 1]);
      common[i][j] = old[i] === now[j] ? common[i + 1][j + 1] + 1 : skipping;
    }
  }
  const lines = [];
  let [i, j] = [0, 0];
  while (i < old.length && j < now.length) {
    if (old[i] === now[j]) {
      lines.push({ sign: ' ', text: old[i++] });
      j++;
    } else if (common[i + 1][j] >= common[i][j + 1]) {
      lines.push({ sign: '-', text: old[i++] });
    } else {
      lines.push({ sign: '+', text: now[j++] });
    }
  }
  return [...lines, ...signed('-', old.slice(i)), ...signed('+', now.slice(j))];
}

/** @type {(before: string, after: string) => DiffLine[]} */
export function diffLines(before, after) {
  const [old, now] = [before, after].map(splitLines);
  const shorter = Math.min(old.length, now.length);
  let [head, tail] = [0, 0];
  while (head < shorter && old[head] === now[head]) head++;
  while (head + tail < shorter && old.at(-1 - tail) === now.at(-1 - tail)) tail++;
  return [
    ...signed(' ', old.slice(0, head)),
    ...align(old.slice(head, old.length - tail), now.slice(head, now.length - tail)),
    ...signed(' ', old.slice(old.length - tail)),
  ];
}

/**
 * Shows the changed lines with their context, or nothing if the texts are equal.
 * @type {(title: string, before: string, after: string) => unknown}
 */
export function diffView(title, before, after) {
  const lines = diffLines(before, after);
  const isChanged = (line) => line.sign !== ' ';
  if (!lines.some(isChanged)) return null;
  const isShown = (at) => lines.slice(Math.max(0, at - CONTEXT_LINES), at + CONTEXT_LINES + 1).some(isChanged);
  const rows = lines.flatMap(({ sign, text }, at) => {
    if (isShown(at)) return [h({ '-': 'del', '+': 'ins' }[sign] || 'span', `${sign} ${text}`)];
    return at === 0 || isShown(at - 1) ? [h('span.soft', '  …')] : [];
  });
  return [
    h('h3', title),
    h('div.listing', { tabindex: 0, role: 'group', 'aria-label': title }, rows.slice(0, SHOWN_LINES_MAX)),
    rows.length > SHOWN_LINES_MAX && h('p.note', `${many(rows.length - SHOWN_LINES_MAX, 'more line')} not shown.`),
  ];
}
