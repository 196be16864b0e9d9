// Calls the tests of a module, and logs the result of each.
import * as tests from "./TESTS";

export default {
  async fetch(request, env, ctx) {
    const counts = { passed: 0, failed: 0 };
    for (const [name, test] of Object.entries(tests)) {
      if (typeof test !== "function") continue;
      try {
        await test(env, ctx);
        counts.passed += 1;
        console.log(`passed  ${name}`);
      } catch (error) {
        counts.failed += 1;
        console.log(`failed  ${name}`);
        console.error(error);
      }
    }
    return Response.json(counts);
  },
};
