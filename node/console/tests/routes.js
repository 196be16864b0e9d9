// The text form of ingress routes.
import { parseOptions, routeList, withOptions } from './routes.js';
import { same } from './samples.js';

const route = String.raw`a.example/b=80 protocol=h2c header="X: \"a sticky\" \\" header="Y: 1" compress open=/b/c open=/b/d`;
const options = parseOptions(route);
same([options.header, options.sticky, options.compress], ['X: "a sticky" \\\nY: 1', false, true]);
same(withOptions(route, options), route);
same(withOptions(route, parseOptions('a.example')), 'a.example/b=80');
same(routeList('a.example, b.example=80\n\nc.example redirect=a.example'), ['a.example', 'b.example=80', 'c.example redirect=a.example']);
