// The test writes add.wasm.
import module from "./add.wasm";

const { add } = new WebAssembly.Instance(module).exports;

export default { fetch: () => new Response(`2 + 3 = ${add(2, 3)}`) };
