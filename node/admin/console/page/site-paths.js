// Maps API paths to the selected site.

/** The session and the site links always belong to the cluster that serves the console. */
const LOCAL_PATH = /^v1\/(session|login|whoami|sites)($|[/?])/;

/** @type {(path: string) => boolean} */
export const isLocalPath = (path) => LOCAL_PATH.test(path);

/**
 * The path that reaches `path` at a site.
 * @param {string | null} site null for the cluster that serves the console
 * @param {string} path
 * @returns {string}
 */
export const sitePath = (site, path) => (
  site && !isLocalPath(path) ? `v1/sites/${encodeURIComponent(site)}/${path}` : path);
