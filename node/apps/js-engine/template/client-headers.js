// Keeps clients from describing themselves in the headers of proxies, by the same rules as the other engines.

/** Headers with the client's address. */
const ADDRESS_HEADERS = ADDRESS_NAMES;
/** All headers that only Cloudflare's edge can set. */
const EDGE_HEADERS = EDGE_NAMES;
const LOOPBACK = ["127.0.0.0/8", "::1"];
const PROXIES_MAX = 64;

/** Parses an address into a string of bits that starts with its IP version. Returns undefined if it is invalid. */
function toBits(address) {
  const binary = (number, width) => number.toString(2).padStart(width, "0");
  if (/^\d{1,3}(\.\d{1,3}){3}$/.test(address)) {
    const bytes = address.split(".").map(Number);
    return bytes.every((byte) => byte < 256) ? `4${bytes.map((byte) => binary(byte, 8)).join("")}` : undefined;
  }
  const url = /^[\da-f:.]+$/i.test(address) ? URL.parse(`http://[${address}]/`) : null;
  if (url === null) return undefined;
  const halves = url.hostname.slice(1, -1).split("::");
  const [head, tail = []] = halves.map((half) => (half === "" ? [] : half.split(":")));
  const groups = [...head, ...Array(8 - head.length - tail.length).fill("0"), ...tail];
  return `6${groups.map((group) => binary(Number.parseInt(group, 16), 16)).join("")}`;
}

/** Parses an address or subnet into the bits with which its addresses start. */
function toPrefix(subnet) {
  const [, address = "", length] = /^([^/]+)(?:\/(\d+))?$/.exec(subnet) ?? [];
  const bits = toBits(address);
  if (bits === undefined || length === undefined) return bits;
  return Number(length) < bits.length ? bits.slice(0, Number(length) + 1) : undefined;
}

function trustedPrefixes(list) {
  const entries = list.split(",").map((entry) => entry.trim());
  const prefixes = [];
  for (const entry of entries.filter((entry) => entry !== "")) {
    if (prefixes.length === PROXIES_MAX) {
      console.error(`warning: only the first ${PROXIES_MAX} entries of SMARTNODE_TRUSTED_PROXIES are used`);
      break;
    }
    const prefix = toPrefix(entry);
    if (prefix === undefined) {
      console.error(`warning: "${entry}" in SMARTNODE_TRUSTED_PROXIES is not an address or subnet`);
    } else {
      prefixes.push(prefix);
    }
  }
  return [...LOOPBACK.map(toPrefix), ...prefixes];
}

/** `connection` is the handler's second argument: Deno's connection info, or Bun's server. */
function peerOf(request, connection) {
  const address = connection.remoteAddr?.hostname ?? connection.requestIP?.(request)?.address ?? "unknown";
  return address.replace(/^::ffff:(?=\d+\.)/, "");
}

function rewrite(headers, peer, isTrusted) {
  if (!isTrusted) {
    for (const name of [...EDGE_HEADERS, "forwarded", "x-forwarded-for", "x-real-ip"]) headers.delete(name);
  }
  if (![...ADDRESS_HEADERS, "forwarded", "x-forwarded-for", "x-real-ip"].some((name) => headers.has(name))) {
    headers.set("x-forwarded-for", peer);
    headers.set("x-real-ip", peer);
  }
  // Proxies append to this header, so only its last entry is reliable.
  const client = headers.get("x-forwarded-for")?.split(",").at(-1).trim();
  if (client === undefined) return;
  const hasTrueClient = headers.has("true-client-ip");
  for (const name of ADDRESS_HEADERS) headers.delete(name);
  headers.set("cf-connecting-ip", client);
  if (hasTrueClient) headers.set("true-client-ip", client);
}

/** The headers of Deno's requests are immutable, so the app gets copies. Only an original can become a WebSocket. */
function copyingForDeno() {
  const originals = new WeakMap();
  const upgrade = Deno.upgradeWebSocket;
  Deno.upgradeWebSocket = (request, options) => upgrade(originals.get(request) ?? request, options);
  return (request) => {
    const copy = new Request(request, { headers: [...request.headers] });
    originals.set(copy, request);
    return copy;
  };
}

/** Wraps a function that handles requests, for use as the `fetch` of Deno's or Bun's server. */
export function withClientHeaders(env, handle) {
  if (env.SMARTNODE_UPGRADE_HELD !== undefined) return handle;
  const trusted = trustedPrefixes(env.SMARTNODE_TRUSTED_PROXIES ?? "");
  const toMutable = globalThis.Deno === undefined ? (request) => request : copyingForDeno();
  return (request, connection) => {
    const peer = peerOf(request, connection);
    const bits = toBits(peer) ?? "";
    const isTrusted = trusted.some((prefix) => bits.startsWith(prefix));
    const mutable = toMutable(request);
    rewrite(mutable.headers, peer, isTrusted);
    return handle(mutable);
  };
}
