// SPDX-License-Identifier: Apache-2.0
// A cut's state is refused, or it round-trips and a trainer can start from it.
#include "yeto/rl/buffer/buffer_fuzz_testing.h"

namespace {
yeto::Bytes example(yeto::Rng&) { return encode(yeto::rl::examples::cut()); }
}  // namespace
YETO_FUZZ_EXAMPLES(example)

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace yeto::rl;
  const yeto::Bytes bytes = examples::sealed(data, size);
  if (const auto cut = decode_cut(bytes, "input")) {
    YETO_CHECK(decode_cut(encode(*cut), "again") == *cut, "it does not round-trip");
    static const yeto::Bytes segment = *encode_segment(examples::groups());
    examples::run_trainer(*cut, segment_key(examples::worker(), 1, 2), segment);
  }
  return 0;
}
