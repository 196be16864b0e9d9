// A certified provider of OpenID Connect with one person, who is logged in at once. Arguments: its package, the console's address.
import { createRequire } from 'node:module';

const [, , place, console] = process.argv;
const { default: Provider } = await import(createRequire(`${place}/`).resolve('oidc-provider'));
const asks = (ctx, form) => { ctx.body = `<!doctype html>${form}<button form="op.deviceConfirmForm">Confirm</button>`; };
const provider = new Provider('http://127.0.0.1:9000', {
  clients: [{ client_id: 'lab', client_secret: 'a secret+/', redirect_uris: [console], grant_types: ['authorization_code', 'urn:ietf:params:oauth:grant-type:device_code'] }],
  claims: { profile: ['preferred_username', 'groups'], email: ['email'] },
  pkce: { required: () => true },
  findAccount: (_, accountId) => ({ accountId, claims: () => ({ sub: accountId, preferred_username: 'anna', groups: ['devs'] }) }),
  features: { devInteractions: { enabled: false }, deviceFlow: { enabled: true, userCodeConfirmSource: asks, successSource: (ctx) => { ctx.body = 'Confirmed'; } } },
});
provider.use(async (ctx, next) => {
  if (!ctx.path.startsWith('/interaction/')) return next();
  const grant = new provider.Grant({ accountId: '7', clientId: 'lab' });
  grant.addOIDCScope('openid profile email');
  return ctx.redirect(await provider.interactionResult(ctx.req, ctx.res, { login: { accountId: '7' }, consent: { grantId: await grant.save() } }));
});
provider.listen(9000, '127.0.0.1');
