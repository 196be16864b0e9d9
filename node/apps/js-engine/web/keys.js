// Converts keys of public-key algorithms between the formats of the web's API. A public key is stored as the bit string
// of its SPKI, a private one as PKCS #8.
import { joined, native, packed } from "smartnode:native";

const INTEGER = 0x02;
const BITS = 0x03;
const OCTETS = 0x04;
const SEQUENCE = 0x30;
/** The identifier of each algorithm in both formats (RFC 3279, 5480 and 8410). */
const ALGORITHMS = {
  RSA: "300d06092a864886f70d0101010500",
  "P-256": "301306072a8648ce3d020106082a8648ce3d030107",
  "P-384": "301006072a8648ce3d020106052b81040022",
  Ed25519: "300506032b6570",
};
/** The numbers of an RSA key, with their names in JWK. A public key has the first two. */
const NUMBERS = ["n", "e", "d", "p", "q", "dp", "dq", "qi"];

const bytes = (...values) => Uint8Array.of(...values);
const fromUrl = (text) => Uint8Array.fromBase64(text, { alphabet: "base64url" });
const toUrl = (value) => value.toBase64({ alphabet: "base64url", omitPadding: true });

/** Encodes a value in DER. */
function der(tag, ...contents) {
  const content = joined([...contents, bytes()]);
  const length = [];
  for (let rest = content.length; rest > 0; rest = Math.floor(rest / 256)) length.unshift(rest % 256);
  const head = content.length < 128 ? [content.length] : [0x80 | length.length, ...length];
  return joined([bytes(tag, ...head), content]);
}

/** Decodes consecutive DER values, and returns their contents. */
function contents(from) {
  const found = [];
  for (let at = 0; at < from.length; ) {
    let length = from[at + 1];
    at += 2;
    if (length >= 128) {
      const digits = from.subarray(at, at + length - 128);
      at += digits.length;
      length = digits.reduce((sum, digit) => sum * 256 + digit, 0);
    }
    found.push(from.subarray(at, at + length));
    at += length;
  }
  return found;
}

/** The numbers of an RSA key: modulus, public exponent and so on. */
function numbersOf(type, kept) {
  const numbers = type === "public" ? contents(contents(kept)[0]) : contents(contents(contents(contents(kept)[0])[2])[0]).slice(1);
  return numbers.map((number) => (number[0] === 0 ? number.subarray(1) : number));
}

/** What the standard tells of an RSA key beside its algorithm. */
export function sizeOf(type, kept) {
  const [modulus, publicExponent] = numbersOf(type, kept);
  return { modulusLength: modulus.length * 8 - Math.clz32(modulus[0]) + 24, publicExponent: publicExponent.slice() };
}

const integer = (value) => der(INTEGER, bytes(...(value[0] >= 128 ? [0] : [])), value);
const algorithm = (kind) => Uint8Array.fromHex(ALGORITHMS[kind]);
const secret = (kind, content) => der(SEQUENCE, integer(bytes(0)), algorithm(kind), der(OCTETS, content));

function fromJwk(kind, jwk) {
  const type = jwk.d === undefined ? "public" : "private";
  if (kind === "RSA") {
    const numbers = NUMBERS.slice(0, type === "public" ? 2 : 8).map((name) => integer(fromUrl(jwk[name])));
    if (type === "public") return [type, der(SEQUENCE, ...numbers)];
    return [type, secret(kind, der(SEQUENCE, integer(bytes(0)), ...numbers))];
  }
  const isCurve = kind !== "Ed25519";
  const point = isCurve ? joined([bytes(4), fromUrl(jwk.x), fromUrl(jwk.y)]) : fromUrl(jwk.x);
  if (type === "public") return [type, point];
  const own = der(OCTETS, fromUrl(jwk.d));
  const open = der(0xa1, der(BITS, bytes(0), point));
  return [type, secret(kind, isCurve ? der(SEQUENCE, integer(bytes(1)), own, open) : own)];
}

const wrong = (words) => new DOMException(words, "DataError");

/** The type of a key and its stored form; undefined if the format is unknown. */
export function read(kind, format, data) {
  try {
    return checked(kind, parsed(kind, format, data));
  } catch (error) {
    if (error instanceof DOMException) throw error;
    throw wrong(`invalid ${kind} key: expected ${format} format`);
  }
}

/** Refuses what is no key, before it is used. */
function checked(kind, found) {
  if (found === undefined) return found;
  const [type, kept] = found;
  if (type === "private") {
    try {
      native.publicKey({ "P-256": "ES256", "P-384": "ES384", Ed25519: "EdDSA" }[kind] ?? "RS256", packed(kept));
    } catch {
      throw wrong(`invalid ${kind} private key: expected PKCS #8; convert it with openssl pkcs8 -topk8 -nocrypt -outform DER`);
    }
  } else if (kind === "RSA" ? numbersOf(type, kept).length !== 2 : kept.length !== { "P-256": 65, "P-384": 97, Ed25519: 32 }[kind]) {
    throw wrong(`invalid ${kind} public key`);
  }
  return found;
}

function parsed(kind, format, data) {
  switch (format) {
    case "jwk":
      return fromJwk(kind, data);
    case "pkcs8":
      return ["private", data];
    case "spki":
      return ["public", contents(contents(data)[0])[1].subarray(1)];
    default:
      return format === "raw" && kind !== "RSA" ? ["public", data] : undefined;
  }
}

/** Converts a key to JWK. `point` is its public half, unless it is an RSA key. */
function toJwk(kind, type, kept, point) {
  const inner = type === "private" ? contents(contents(kept)[0])[2] : undefined;
  if (kind === "RSA") {
    const plain = numbersOf(type, kept).map(toUrl);
    return { kty: "RSA", ...Object.fromEntries(plain.map((number, at) => [NUMBERS[at], number])) };
  }
  const isCurve = kind !== "Ed25519";
  const half = (point.length - 1) / 2;
  const open = isCurve ? { x: toUrl(point.subarray(1, 1 + half)), y: toUrl(point.subarray(1 + half)) } : { x: toUrl(point) };
  const own = inner === undefined ? {} : { d: toUrl(isCurve ? contents(contents(inner)[0])[1] : contents(inner)[0]) };
  return { kty: isCurve ? "EC" : "OKP", crv: kind, ...open, ...own };
}

/** The reverse of `read`; undefined if the key does not exist in this format. */
export function write(kind, format, type, kept, point) {
  if (format === "jwk") return toJwk(kind, type, kept, point);
  // Others expect this key without the public half that it may be stored with.
  if (format === "pkcs8" && kind === "Ed25519" && type === "private") return secret(kind, contents(contents(kept)[0])[2]).buffer;
  if (format === "pkcs8" && type === "private") return kept.slice().buffer;
  if (format === "spki" && type === "public") return der(SEQUENCE, algorithm(kind), der(BITS, bytes(0), kept)).buffer;
  return format === "raw" && type === "public" && kind !== "RSA" ? kept.slice().buffer : undefined;
}

const DERIVING = ["deriveKey", "deriveBits"];
/** What secret keys may be used for. A pair has one usage for each half. */
const USAGES = { HMAC: ["sign", "verify"], "AES-GCM": ["encrypt", "decrypt", "wrapKey", "unwrapKey"], PBKDF2: DERIVING, HKDF: DERIVING };

/** Refuses usages that a key cannot have, and a key without any. */
export function checkUsages(name, type, usages) {
  const allowed = USAGES[name] ?? [type === "public" ? "verify" : "sign"];
  const unknown = usages.find((usage) => !allowed.includes(usage));
  if (unknown === undefined && (usages.length > 0 || type === "public")) return;
  const found = unknown === undefined ? "missing usage" : `invalid usage ${JSON.stringify(unknown)}`;
  throw new DOMException(`${found} for a ${type} ${name} key: expected ${allowed.join(", ")}`, "SyntaxError");
}

/** Refuses a JSON Web Key that says of itself that it is another one, or for something else. */
export function checkJwk(jwk, { kty, crv, alg, use }, extractable, usages) {
  if (typeof jwk !== "object" || jwk === null) throw new TypeError("a JWK key must be an object");
  for (const [name, expected] of Object.entries({ kty, crv, alg })) {
    const isRight = jwk[name] === expected || (name === "alg" && jwk.alg === undefined) || expected === undefined;
    if (!isRight) throw wrong(`invalid JWK ${name} ${JSON.stringify(jwk[name])}: expected ${JSON.stringify(expected)}`);
  }
  if (jwk.use !== undefined && jwk.use !== use && usages.length > 0) throw wrong(`invalid JWK use ${JSON.stringify(jwk.use)}: expected ${JSON.stringify(use)}`);
  if (jwk.ext === false && extractable) throw wrong("the JWK is not extractable: ext is false");
  const missing = Array.isArray(jwk.key_ops) && usages.find((usage) => !jwk.key_ops.includes(usage));
  if (missing) throw wrong(`JWK key_ops does not include ${JSON.stringify(missing)}`);
}
