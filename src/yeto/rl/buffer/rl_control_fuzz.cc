// SPDX-License-Identifier: Apache-2.0
// A control object is refused, or it round-trips and a worker can follow it.
#include "yeto/rl/buffer/buffer_fuzz_testing.h"

namespace {
yeto::Bytes example(yeto::Rng&) { return encode(yeto::rl::examples::control()); }
}  // namespace
YETO_FUZZ_EXAMPLES(example)

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace yeto::rl;
  const yeto::Bytes bytes = examples::sealed(data, size);
  if (const auto control = decode_control(bytes, "input")) {
    YETO_CHECK(decode_control(encode(*control), "again") == *control, "it does not round-trip");
    Writer writer({"rollout-1", 100, yeto::kSecond, 0xabc});
    examples::poll_one_object(writer, heartbeat_key({"rollout-1", {2, 0}}), {});
    writer.report(control->release.key, "");
    examples::poll_one_object(writer, control_key({1, 1}), bytes);
    YETO_CHECK(writer.claim(1).size() <= 1, "a worker claims more than it asked for");
  }
  return 0;
}
