// CompressionStream and DecompressionStream.
import { native, packed, part } from "smartnode:native";

const { TransformStream } = part("streams");

class Coded {
  #transform;
  constructor(format, restores) {
    const step = native.coder(String(format), restores);
    if (step === undefined) throw new TypeError(`invalid format ${JSON.stringify(format)}: expected gzip, deflate or deflate-raw`);
    const give = (made, controller) => {
      if (made.byteLength > 0) controller.enqueue(new Uint8Array(made));
    };
    this.#transform = new TransformStream({
      transform: (piece, controller) => give(step(packed(piece)), controller),
      flush: (controller) => give(step(undefined), controller),
    });
  }
  get readable() {
    return this.#transform.readable;
  }
  get writable() {
    return this.#transform.writable;
  }
}

class CompressionStream extends Coded {
  constructor(format) {
    super(format, false);
  }
}
class DecompressionStream extends Coded {
  constructor(format) {
    super(format, true);
  }
}

export { CompressionStream, DecompressionStream };
