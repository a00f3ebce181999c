// SPDX-License-Identifier: Apache-2.0
// A segment is refused, or it can be written again and given to a trainer.
#include "yeto/rl/buffer/buffer_fuzz_testing.h"

namespace {
yeto::Bytes example(yeto::Rng&) { return *yeto::rl::encode_segment(yeto::rl::examples::groups()); }
}  // namespace
YETO_FUZZ_EXAMPLES(example)

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace yeto::rl;
  const yeto::Bytes bytes = examples::sealed(data, size);
  if (const auto groups = decode_segment(bytes, "input")) {
    const auto again = decode_segment(*encode_segment(*groups), "again");
    YETO_CHECK(again && again->size() == groups->size(), "a segment cannot be written again");
    examples::run_trainer(examples::cut(), segment_key(examples::worker(), 2, groups->size()),
                          bytes);
  }
  return 0;
}
