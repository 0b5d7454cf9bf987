// Matte a video in Node.js 26. Frames (RGB) come from standard input, alpha goes to standard output:
//
//   npm install    # reads package.json, in this folder
//   ffmpeg -i clip.mp4 -f rawvideo -pix_fmt rgb24 - | node matte.mjs runs/quick/w8a8/model.onnx 1280 720 |
//     ffmpeg -f rawvideo -pix_fmt gray -s 1280x720 -i - alpha.mp4
//
// docs/runtimes.md has the table of inputs and outputs.

import { InferenceSession, Tensor } from "onnxruntime-node";

const [model, widthText, heightText] = process.argv.slice(2);
if (heightText === undefined) {
  console.error("Usage: node matte.mjs MODEL WIDTH HEIGHT < frames > alpha");
  process.exit(2);
}
const width = Number(widthText);
const height = Number(heightText);
const pixels = width * height;
const session = await InferenceSession.create(model, {
  logSeverityLevel: 3,
  extra: { session: { intra_op: { allow_spinning: "0" } } }, // idle threads leave the cores to others
});

// The body of the model works on a smaller frame, whose longer side has 512 pixels.
const ratio = Math.min(512 / Math.max(width, height), 1);
const workingSize = [Math.floor(height * ratio), Math.floor(width * ratio)];
const constants = {
  working_size: new Tensor("int64", BigInt64Array.from(workingSize, BigInt), [2]),
  working_scale: new Tensor("float32", Float32Array.of(ratio, ratio), [2]),
};
// At ratio 1, the body's own alpha is the result.
const alphaName = ratio < 1 ? "pha" : "pha_small";

/** Return the recurrent states before the first frame, and after a cut. */
function initialStates() {
  const states = {};
  [16, 20, 40, 64].forEach((channels, index) => {
    const sides = workingSize.map((side) => Math.ceil(side / 2 ** (index + 1)));
    const zeros = new Float32Array(channels * sides[0] * sides[1]);
    states[`r${index + 1}i`] = new Tensor("float32", zeros, [1, channels, ...sides]);
  });
  return states;
}

/** Yield the frames of a stream, of three bytes a pixel. */
async function* readFrames(stream) {
  const frame = Buffer.alloc(3 * pixels);
  let filled = 0;
  for await (const chunk of stream) {
    for (let start = 0; start < chunk.length; ) {
      const copied = chunk.copy(frame, filled, start);
      start += copied;
      filled += copied;
      if (filled === frame.length) {
        yield frame;
        filled = 0;
      }
    }
  }
}

const level = Math.fround(1 / 255);
let states = initialStates();
for await (const frame of readFrames(process.stdin)) {
  // From pixels of three bytes to three planes of floats in [0, 1].
  const src = new Float32Array(3 * pixels);
  for (let i = 0; i < pixels; i++) {
    for (let channel = 0; channel < 3; channel++) {
      src[channel * pixels + i] = frame[3 * i + channel] * level;
    }
  }
  const inputs = { src: new Tensor("float32", src, [1, 3, height, width]), ...states, ...constants };
  const { [alphaName]: pha, r1o, r2o, r3o, r4o } = await session.run(inputs, [alphaName, "r1o", "r2o", "r3o", "r4o"]);
  states = { r1i: r1o, r2i: r2o, r3i: r3o, r4i: r4o }; // for the next frame
  process.stdout.write(Uint8Array.from(pha.data, (value) => Math.round(255 * value)));
}
