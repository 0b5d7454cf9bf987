// Matte a video in C++ with OpenVINO. Frames (RGB) come from standard input, alpha goes to standard output:
//
//   ffmpeg -i clip.mp4 -f rawvideo -pix_fmt rgb24 - | ./matte_openvino runs/quick/w8a8/model.onnx 1280 720 |
//     ffmpeg -f rawvideo -pix_fmt gray -s 1280x720 -i - alpha.mp4
//
// CMakeLists.txt says how to build it. docs/runtimes.md has the table of inputs and outputs.

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <map>
#include <memory>
#include <openvino/op/constant.hpp>
#include <openvino/openvino.hpp>
#include <string>
#include <vector>

// Replace an input by a constant.
void set_constant(ov::Model& model, const std::string& name, const std::shared_ptr<ov::op::v0::Constant>& value) {
  auto parameter = std::dynamic_pointer_cast<ov::op::v0::Parameter>(model.input(name).get_node_shared_ptr());
  parameter->output(0).replace(value->output(0));
  model.remove_parameter(parameter);
}

int main(int argc, char** argv) {
  if (argc != 4) {
    std::fprintf(stderr, "Usage: %s MODEL WIDTH HEIGHT < frames > alpha\n", argv[0]);
    return 2;
  }
  const int64_t width = std::atoi(argv[2]);
  const int64_t height = std::atoi(argv[3]);
  const int64_t pixels = width * height;
  ov::Core core;
  std::shared_ptr<ov::Model> model = core.read_model(argv[1]);

  // The body of the model works on a smaller frame, whose longer side has 512 pixels.
  const double ratio = std::min(512.0 / std::max(width, height), 1.0);
  const std::vector<int64_t> working_size = {int64_t(height * ratio), int64_t(width * ratio)};
  const std::vector<float> working_scale(2, float(ratio));
  set_constant(*model, "working_size", ov::op::v0::Constant::create(ov::element::i64, {2}, working_size));
  set_constant(*model, "working_scale", ov::op::v0::Constant::create(ov::element::f32, {2}, working_scale));

  std::map<std::string, ov::PartialShape> shapes = {{"src", {1, 3, height, width}}};
  for (int i = 1; i <= 4; i++) {
    const std::string name = "r" + std::to_string(i) + "i";
    const int64_t stride = int64_t(1) << i;
    const ov::Dimension channels = model->input(name).get_partial_shape()[1];
    shapes[name] = {1, channels, (working_size[0] + stride - 1) / stride, (working_size[1] + stride - 1) / stride};
  }
  model->reshape(shapes);

  // At ratio 1, the body's own alpha is the result. Outputs that nobody reads are removed: they take time.
  const std::string alpha_name = ratio < 1 ? "pha" : "pha_small";
  for (const std::string name : {"fgr", "pha", "fgr_small", "pha_small"}) {
    if (name != alpha_name) {
      model->remove_result(
          std::dynamic_pointer_cast<ov::op::v0::Result>(model->output(name).get_node_shared_ptr()));
    }
  }

  // Some CPUs would compute in 16 bits otherwise, which changes alpha.
  const auto precision = ov::hint::inference_precision(ov::element::f32);
  ov::InferRequest request = core.compile_model(model, "CPU", precision).create_infer_request();
  // The recurrent states are zeros before the first frame. Do the same after a cut.
  for (int i = 1; i <= 4; i++) {
    ov::Tensor state = request.get_tensor("r" + std::to_string(i) + "i");
    std::fill_n(state.data<float>(), state.get_size(), 0.0f);
  }
  std::vector<uint8_t> frame(3 * pixels);
  std::vector<uint8_t> alpha(pixels);
  while (std::fread(frame.data(), 1, frame.size(), stdin) == frame.size()) {
    // From pixels of three bytes to three planes of floats in [0, 1].
    float* src = request.get_tensor("src").data<float>();
    for (int64_t i = 0; i < pixels; i++) {
      for (int64_t channel = 0; channel < 3; channel++) {
        src[channel * pixels + i] = frame[3 * i + channel] * (1 / 255.0f);
      }
    }
    request.infer();
    const float* pha = request.get_tensor(alpha_name).data<float>();
    for (int64_t i = 0; i < pixels; i++) {
      alpha[i] = uint8_t(std::lround(255 * pha[i]));
    }
    std::fwrite(alpha.data(), 1, alpha.size(), stdout);
    // The new states go with the next frame.
    for (int i = 1; i <= 4; i++) {
      const std::string name = "r" + std::to_string(i);
      request.get_tensor(name + "o").copy_to(request.get_tensor(name + "i"));
    }
  }
}
