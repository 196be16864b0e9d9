// A certified OpenID Connect provider with one user. Arguments: the package's directory, the console's URL.
import { generateKeyPairSync } from 'node:crypto';
import { createRequire } from 'node:module';

const [, , place, console] = process.argv;
const { default: Provider } = await import(createRequire(`${place}/`).resolve('oidc-provider'));
const asks = (ctx, form) => { ctx.body = `<!doctype html>${form}<button form="op.deviceConfirmForm">Confirm</button>`; };
const loopback = 'http://127.0.0.1:7423/callback';
const client = { client_secret: 'a secret+/', grant_types: ['authorization_code', 'urn:ietf:params:oauth:grant-type:device_code'] };
const provider = new Provider('http://127.0.0.1:9000', {
  clients: [
    { ...client, client_id: 'lab', redirect_uris: [console, loopback, 'https://wiki.test/.smartnode/callback'] },
    { ...client, client_id: 'no-loopback', redirect_uris: [console] },
    { ...client, client_id: 'no-device', redirect_uris: [loopback], grant_types: ['authorization_code'], token_endpoint_auth_method: 'client_secret_post', id_token_signed_response_alg: 'PS256' },
  ],
  loadExistingGrant: async (ctx) => {
    const grant = new provider.Grant({ accountId: '7', clientId: ctx.oidc.client.clientId });
    grant.addOIDCScope('openid profile email');
    await grant.save();
    return grant;
  },
  expiresWithSession: () => false,
  jwks: { keys: [generateKeyPairSync('rsa', { modulusLength: 2048 }).privateKey.export({ format: 'jwk' })] },
  claims: { profile: ['preferred_username', 'groups'], email: ['email'] },
  pkce: { required: () => true },
  findAccount: (_, accountId) => ({ accountId, claims: () => ({ sub: accountId, preferred_username: 'anna', groups: ['devs'] }) }),
  features: { devInteractions: { enabled: false }, deviceFlow: { enabled: true, userCodeConfirmSource: asks, successSource: (ctx) => { ctx.body = 'Confirmed'; } } },
});
provider.use(async (ctx, next) => {
  if (!ctx.path.startsWith('/interaction/')) return next();
  if (!ctx.query.user) return Object.assign(ctx, { body: '<!doctype html><a href="?user=7">Sign in</a>' });
  return ctx.redirect(await provider.interactionResult(ctx.req, ctx.res, { login: { accountId: ctx.query.user } }));
});
provider.listen(9000, '127.0.0.1');
