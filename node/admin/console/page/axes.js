// The scales and labels of plots.
import { h } from './dom.js';
import { date, time } from './words.js';

const HOUR_MS = 3600e3;

/**
 * The top of a value axis: a round number whose half is also round.
 * @type {(peak: number, isBytes: boolean) => number}
 */
export function axisTop(peak, isBytes) {
  if (isBytes) return 2 ** Math.ceil(Math.log2(Math.max(peak, 1024)));
  const least = Math.max(peak, 2);
  const magnitude = 10 ** Math.floor(Math.log10(least));
  return [1, 2, 4, 6, 8, 10].find((step) => step * magnitude >= least) * magnitude;
}

/** @type {(top: number, format: (value: number) => string) => unknown} */
export const valueAxis = (top, format) => h('div.value-axis', { 'aria-hidden': 'true' },
  [format(top), format(top / 2), '0'].map((label) => h('span', label)));

/** @type {(fromMs: number, toMs: number) => unknown} */
export function timeAxis(fromMs, toMs) {
  const label = (at) => {
    if (toMs - fromMs > 12 * HOUR_MS) return date(at).slice(5, 16);
    return toMs - fromMs > HOUR_MS / 6 ? time(at).slice(0, 5) : time(at);
  };
  const ticks = [fromMs, (fromMs + toMs) / 2, toMs];
  return h('div.time-axis', { 'aria-hidden': 'true' }, ticks.map((at) => h('span', label(at))));
}
