// Requests that a form sends after its own has succeeded. They must be safe to repeat.
import { ask } from './api.js';

/** @typedef {{label: string, request: [method: string, path: string, body?: object]}} FollowUp */

/**
 * Sends the requests in order, and continues after a failure.
 * @type {(followUps: FollowUp[], target: {site: string | null, tenant: string | null}) => Promise<{label: string, problem?: object}[]>}
 */
export async function sendFollowUps(followUps, target) {
  const results = [];
  for (const { label, request: [method, path, body] } of followUps) {
    results.push(await ask(method, path, { body, ...target }).then(() => ({ label }), (problem) => ({ label, problem })));
  }
  return results;
}
