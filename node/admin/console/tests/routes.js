// The text form of ingress routes.
import { parseOptions, routeList, shortOptions, withOptions } from './routes.js';
import { same } from './samples.js';

const route = String.raw`a.example/b=80 protocol=h2c header="X: \"a sticky\" \\" header="Y: 1" compress open=/b/c open=/b/d`;
const options = parseOptions(route);
same([options.header, options.sticky, options.compress], ['X: "a sticky" \\\nY: 1', false, true]);
same(withOptions(route, options), route);
same(withOptions(route, parseOptions('a.example')), 'a.example/b=80');
same(routeList('a.example, b.example=80\n\nc.example redirect=a.example'), ['a.example', 'b.example=80', 'c.example redirect=a.example']);

const protectedRoute = 'a.example/b strip-prefix slash-redirect=off allow=10.0.0.0/8 allow=::1/128 rate=5/s burst=9 basic-auth=anna:$2b$10$e./ '
  + 'forward-auth=http://b/c?d=e auth-header=f request-header="G: h" keep-header=i max-body=1M buffer keep-alive=off allow-http '
  + 'verify=j verify-ca=AA== verify-pin=0a access-log=off source=loopback';
same(withOptions(protectedRoute, parseOptions(protectedRoute)), protectedRoute);
const pem = '-----BEGIN CERTIFICATE-----\nAA\nBB\n-----END CERTIFICATE-----\n';
same(withOptions('a', { ...parseOptions('a verify'), 'verify-ca': pem + pem }), 'a verify=on verify-ca=AABB verify-ca=AABB');
same(shortOptions('basic-auth=anna:$2b$10$e buffer verify-ca=AA=='), 'basic-auth=anna buffer verify-ca');
