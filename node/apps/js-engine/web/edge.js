// Services that Workers have around an app: request.cf describes the client, and fetch of the app's own address goes to
// the site behind it.
import { native } from "smartnode:native";
import { fromUtf8 } from "smartnode:text";
import { URL } from "smartnode:url";

/** Properties of request.cf about the client's location, and the headers in which Cloudflare sends them to other servers. */
const PLACES = {
  country: "cf-ipcountry",
  city: "cf-ipcity",
  continent: "cf-ipcontinent",
  latitude: "cf-iplatitude",
  longitude: "cf-iplongitude",
  region: "cf-region",
  regionCode: "cf-region-code",
  metroCode: "cf-metro-code",
  postalCode: "cf-postal-code",
  timezone: "cf-timezone",
};
/** The headers in which Cloudflare reports the client's address. Apps trust them, so clients must not set them. */
const ADDRESS_HEADERS = new Set(["cf-connecting-ip", "true-client-ip", "cf-connecting-ipv6", "cf-pseudo-ipv4"]);
/** The header that counts how often a request has passed through the app (RFC 8586). */
const LOOP = "cdn-loop";
const ROUNDS_MAX = 8;

let running = new Map();
let site;

/** Sets the requests in progress, each with the app's Request, and the address of the site behind the app. */
export function stand(requests, address) {
  running = requests;
  site = address;
}

/** The `cf` of a request from outside. */
export function aboutClient({ url, headers }) {
  // Header values have one character for each byte.
  const text = (name) => fromUtf8(Uint8Array.from(headers.get(name), (letter) => letter.charCodeAt(0)));
  const told = Object.entries(PLACES).filter(([, name]) => headers.has(name));
  // Front doors accept no older version of TLS.
  const tls = url.startsWith("https:") ? { tlsVersion: "TLSv1.2" } : {};
  return { ...tls, ...Object.fromEntries(told.map(([key, name]) => [key, text(name)])) };
}

/**
 * Sets cf-connecting-ip, as on Workers, in the headers of a request from outside (names and values, alternating). The
 * ingress overwrites x-forwarded-for. Other proxies append to it, so only its last entry is reliable.
 */
export function introduce(headers) {
  const kept = [];
  let client;
  let hasTrueClient = false;
  for (let at = 0; at < headers.length; at += 2) {
    if (headers[at] === "x-forwarded-for") client = headers[at + 1].split(",").at(-1).trim();
    if (headers[at] === "true-client-ip") hasTrueClient = true;
    if (!ADDRESS_HEADERS.has(headers[at])) kept.push(headers[at], headers[at + 1]);
  }
  if (client === undefined) return headers;
  if (hasTrueClient) kept.push("true-client-ip", client);
  kept.push("cf-connecting-ip", client);
  return kept;
}

/** The address to which a request of the app is sent. */
export function led(url, headers) {
  const asked = running.get(native.owner())?.asked;
  const wanted = new URL(url);
  if (asked === undefined || new URL(asked.url).host !== wanted.host) return url;
  if (site !== undefined) return new URL(site).origin + wanted.pathname + wanted.search;
  const rounds = (asked.headers.get(LOOP) ?? "").split("smartnode").length - 1;
  if (rounds >= ROUNDS_MAX) {
    throw new TypeError("request loop: the app is fetching its own URL; set the origin server, for example -e ORIGIN=https://example.org");
  }
  headers.append(LOOP, "smartnode");
  return url;
}

/** Replaces the site's own address in a redirection by the app's address, which the client knows. */
export function returned(response, url, wanted) {
  const location = response.headers.get("location");
  if (url === wanted || location === null) return response;
  const { origin } = new URL(url);
  if (location.startsWith(`${origin}/`)) response.headers.set("location", new URL(wanted).origin + location.slice(origin.length));
  return response;
}
