// crypto: random numbers, digests, signatures, encryption and keys from passwords.
import { bytesOf, joined, native, packed } from "smartnode:native";
import { checkJwk, checkUsages, read, sizeOf, write } from "smartnode:keys";

const RANDOM_BYTES_MAX = 65536;
const BLOCK_BYTES = { "SHA-1": 64, "SHA-256": 64, "SHA-384": 128, "SHA-512": 128 };
const HASH_BYTES = { "SHA-1": 20, "SHA-256": 32, "SHA-384": 48, "SHA-512": 64 };
/** Prefixes of signature names in RFC 7518, which the native functions use. The bits of the hash follow. */
const SIGNATURES = { "RSASSA-PKCS1-v1_5": "RS", "RSA-PSS": "PS", ECDSA: "ES" };
const CURVES = { "P-256": "SHA-256", "P-384": "SHA-384" };
const NAMES = ["HMAC", "AES-GCM", "PBKDF2", "HKDF", "Ed25519", ...Object.keys(SIGNATURES)];

const unsupported = (what) => new DOMException(`${what} is not supported; available algorithms: ${NAMES.join(", ")}`, "NotSupportedError");
const nameOf = (algorithm) => String(typeof algorithm === "object" ? algorithm?.name : algorithm);

function hashName(algorithm) {
  const name = nameOf(algorithm).toUpperCase();
  if (!Object.hasOwn(BLOCK_BYTES, name)) throw unsupported(`hash ${name}`);
  return name;
}

/** An algorithm, with its name spelled as in the standard. */
function known(algorithm) {
  // Workers used to call Ed25519 NODE-ED25519.
  const name = nameOf(algorithm).replace(/^NODE-/, "");
  const found = NAMES.find((one) => one.toUpperCase() === name.toUpperCase());
  if (found === undefined) throw unsupported(name);
  return { ...(typeof algorithm === "object" ? algorithm : {}), name: found };
}

let open;

class CryptoKey {
  #content;
  constructor(type, content, algorithm, extractable, usages) {
    this.#content = content.toBase64();
    Object.assign(this, { type, algorithm, extractable: Boolean(extractable), usages: [...usages] });
    Object.freeze(this);
  }
  static {
    // The algorithm of a key and its content as base64. Throws if the key does not allow this usage.
    open = (key, usage, wanted) => {
      if (!(key instanceof CryptoKey)) throw new TypeError("expected a CryptoKey");
      const may = usage === "export" ? key.extractable : key.usages.includes(usage);
      if (!may || (wanted !== undefined && known(wanted).name !== key.algorithm.name)) {
        throw new DOMException(`this ${key.algorithm.name} key cannot be used for this ${usage} operation`, "InvalidAccessError");
      }
      return [key.algorithm, key.#content];
    };
  }
}

function curveHash(curve) {
  if (!Object.hasOwn(CURVES, curve)) throw unsupported(`curve ${curve}`);
  return CURVES[curve];
}

/** The name of a signature for the native functions: the hash for HMAC, and else the name in RFC 7518. */
function signatureName({ name, hash, namedCurve }, given) {
  if (name === "HMAC") return hash.name;
  if (name === "Ed25519") return "EdDSA";
  const chosen = name === "ECDSA" ? hashName(given?.hash ?? curveHash(namedCurve)) : hash.name;
  if (name === "ECDSA" && curveHash(namedCurve) !== chosen) throw unsupported(`${namedCurve} with ${chosen}`);
  if (name === "RSA-PSS" && given.saltLength !== HASH_BYTES[chosen]) throw unsupported(`a saltLength of ${given.saltLength}`);
  return `${SIGNATURES[name]}${chosen.slice(4)}`;
}

/** The kind of a key pair, as keys.js names it. */
const kindOf = ({ name, namedCurve }) => (name === "Ed25519" ? name : name.startsWith("RSA") ? "RSA" : namedCurve);

/** The usages of one half of a key pair. */
const half = (type, usages) => Array.from(usages).filter((usage) => (usage === "sign") === (type === "private"));

function secretKey(algorithm, content, extractable, usages) {
  const { name } = algorithm;
  const length = content.length * 8;
  checkUsages(name, "secret", [...usages]);
  if (name === "HMAC") {
    return new CryptoKey("secret", content, { name, hash: { name: hashName(algorithm.hash) }, length }, extractable, usages);
  }
  if (name === "AES-GCM" && length !== 128 && length !== 256) throw unsupported(`a key length of ${length} bits`);
  return new CryptoKey("secret", content, name === "AES-GCM" ? { name, length } : { name }, extractable, usages);
}

function pairKey(algorithm, type, content, extractable, usages) {
  const { name, namedCurve } = algorithm;
  if (name === "ECDSA") curveHash(namedCurve);
  checkUsages(name, type, [...usages]);
  const rsa = () => ({ ...sizeOf(type, content), hash: { name: hashName(algorithm.hash) } });
  const more = name === "ECDSA" ? { namedCurve } : name === "Ed25519" ? {} : rsa();
  return new CryptoKey(type, content, { name, ...more }, extractable, usages);
}

/** What a JSON Web Key for an algorithm has to say of itself. */
function jwkOf({ name, namedCurve, hash }, length) {
  const bits = () => hashName(hash).slice(4);
  if (name === "HMAC") return { kty: "oct", alg: `HS${bits()}`, use: "sig" };
  if (name === "AES-GCM") return { kty: "oct", alg: `A${length}GCM`, use: "enc" };
  if (name === "Ed25519") return { kty: "OKP", crv: name, use: "sig" };
  if (name === "ECDSA") return { kty: "EC", crv: namedCurve, alg: `ES${curveHash(namedCurve).slice(4)}`, use: "sig" };
  return name.startsWith("RSA") ? { kty: "RSA", alg: `${SIGNATURES[name]}${bits()}`, use: "sig" } : { kty: "oct" };
}

const isPair = ({ name }) => name === "Ed25519" || Object.hasOwn(SIGNATURES, name);

/** HKDF (RFC 5869). */
function expanded(hash, secret, salt, info, length) {
  const sign = (key, data) => new Uint8Array(native.sign(hash, packed(key), packed(data)));
  const key = sign(salt, Uint8Array.fromBase64(secret));
  const blocks = [new Uint8Array(0)];
  for (let at = 1; (at - 1) * key.length < length; at += 1) {
    if (at > 255) throw new DOMException(`cannot derive ${length} bytes: HKDF output is limited to 255 hash blocks`, "OperationError");
    blocks.push(sign(key, joined([blocks[at - 1], info, Uint8Array.of(at)])));
  }
  return joined([...blocks, new Uint8Array(0)]).slice(0, length).buffer;
}

/** Encrypts or decrypts by AES-GCM. */
function crypted(direction, algorithm, key, data) {
  const [, content] = open(key, direction === "seal" ? "encrypt" : "decrypt", algorithm);
  const { iv, additionalData = new Uint8Array(0), tagLength = 128 } = algorithm;
  if (tagLength !== 128) throw unsupported(`a tagLength of ${tagLength}`);
  try {
    return native[direction](content, packed(iv), packed(additionalData), packed(data));
  } catch (error) {
    throw new DOMException(error.message, "OperationError");
  }
}

const subtle = {
  async digest(algorithm, data) {
    return native.digest(hashName(algorithm), packed(data));
  },
  async importKey(format, data, given, extractable, usages) {
    const algorithm = known(given);
    if (!isPair(algorithm)) {
      if (format === "raw") return secretKey(algorithm, bytesOf(data).slice(), extractable, usages);
      if (format !== "jwk") throw unsupported(`key format ${format}`);
      const content = Uint8Array.fromBase64(String(data?.k ?? ""), { alphabet: "base64url" });
      checkJwk(data, jwkOf(algorithm, content.length * 8), extractable, [...usages]);
      return secretKey(algorithm, content, extractable, usages);
    }
    if (format === "jwk") checkJwk(data, jwkOf(algorithm), extractable, [...usages]);
    const found = read(kindOf(algorithm), format, format === "jwk" ? data : bytesOf(data));
    if (found === undefined) throw unsupported(`key format ${format}`);
    const [type, content] = found;
    return pairKey(algorithm, type, content, extractable, usages);
  },
  async exportKey(format, key) {
    const [algorithm, content] = open(key, "export");
    const bytes = Uint8Array.fromBase64(content);
    const { type, usages: key_ops, extractable: ext } = key;
    if (type !== "secret") {
      const kind = kindOf(algorithm);
      const hasPoint = type === "private" && format === "jwk" && kind !== "RSA";
      const point = hasPoint ? new Uint8Array(native.publicKey(signatureName(algorithm), content)) : bytes;
      const written = write(kind, format, type, bytes, point);
      if (written === undefined) throw unsupported(`${type} key format ${format}`);
      if (format !== "jwk") return written;
      return { ...written, ...(kind === "RSA" ? { alg: jwkOf(algorithm).alg } : {}), key_ops, ext };
    }
    if (format === "raw") return bytes.buffer;
    if (format !== "jwk") throw unsupported(`key format ${format}`);
    const k = bytes.toBase64({ alphabet: "base64url", omitPadding: true });
    const alg = algorithm.name === "HMAC" ? `HS${algorithm.hash.name.slice(4)}` : `A${algorithm.length}GCM`;
    return { kty: "oct", k, alg, key_ops, ext };
  },
  async generateKey(given, extractable, usages) {
    const algorithm = known(given);
    if (isPair(algorithm)) {
      if (algorithm.name.startsWith("RSA")) throw unsupported("RSA key generation");
      const name = signatureName(algorithm);
      const secret = new Uint8Array(native.generate(name));
      const point = new Uint8Array(native.publicKey(name, packed(secret)));
      return {
        publicKey: pairKey(algorithm, "public", point, true, half("public", usages)),
        privateKey: pairKey(algorithm, "private", secret, extractable, half("private", usages)),
      };
    }
    const usual = algorithm.name === "HMAC" ? BLOCK_BYTES[hashName(algorithm.hash)] * 8 : 256;
    const length = Math.ceil((algorithm.length ?? usual) / 8);
    return secretKey(algorithm, new Uint8Array(native.random(length)), extractable, usages);
  },
  async sign(algorithm, key, data) {
    const [own, content] = open(key, "sign", algorithm);
    return native.sign(signatureName(own, algorithm), content, packed(data));
  },
  async verify(algorithm, key, signature, data) {
    const [own, content] = open(key, "verify", algorithm);
    return native.verify(signatureName(own, algorithm), content, packed(data), packed(signature));
  },
  async encrypt(algorithm, key, data) {
    return crypted("seal", algorithm, key, data);
  },
  async decrypt(algorithm, key, data) {
    return crypted("unseal", algorithm, key, data);
  },
  async deriveBits(algorithm, key, length, usage = "deriveBits") {
    const [{ name }, content] = open(key, usage, algorithm);
    const hash = hashName(algorithm.hash);
    if (name === "HKDF") return expanded(hash, content, algorithm.salt, bytesOf(algorithm.info), length / 8);
    if (name !== "PBKDF2") throw unsupported(`key derivation with ${name}`);
    return native.derive(hash, content, packed(algorithm.salt), algorithm.iterations, length / 8);
  },
  async deriveKey(algorithm, key, given, extractable, usages) {
    const wanted = known(given);
    const length = wanted.length ?? BLOCK_BYTES[hashName(wanted.hash)] * 8;
    const bits = await subtle.deriveBits(algorithm, key, length, "deriveKey");
    return subtle.importKey("raw", bits, wanted, extractable, usages);
  },
  /** An addition of Workers: compares in a time that does not depend on where the bytes differ. */
  timingSafeEqual(one, other) {
    const [a, b] = [bytesOf(one), bytesOf(other)];
    if (a?.length === undefined || a.length !== b?.length) throw new TypeError("expected buffers of equal length");
    return a.reduce((difference, byte, at) => difference | (byte ^ b[at]), 0) === 0;
  },
};
for (const name of ["wrapKey", "unwrapKey"]) {
  subtle[name] = async () => {
    throw unsupported(name);
  };
}

const crypto = {
  subtle,
  getRandomValues(view) {
    const bytes = ArrayBuffer.isView(view) ? bytesOf(view) : undefined;
    if (bytes === undefined || view instanceof DataView || /Float/.test(view.constructor.name)) {
      throw new DOMException("expected a typed array of integers", "TypeMismatchError");
    }
    if (bytes.length > RANDOM_BYTES_MAX) {
      throw new DOMException(`request for ${bytes.length} random bytes exceeds the limit of ${RANDOM_BYTES_MAX}`, "QuotaExceededError");
    }
    bytes.set(new Uint8Array(native.random(bytes.length)));
    return view;
  },
  randomUUID() {
    const bytes = new Uint8Array(native.random(16));
    bytes[6] = (bytes[6] & 0x0f) | 0x40;
    bytes[8] = (bytes[8] & 0x3f) | 0x80;
    return bytes.toHex().replace(/^(.{8})(.{4})(.{4})(.{4})(.{12})$/, "$1-$2-$3-$4-$5");
  },
};

export { CryptoKey, crypto };
