// SPDX-License-Identifier: Apache-2.0
// A heartbeat is refused, or it round-trips and a trainer can read it. Any text may be a key.
#include "yeto/rl/buffer/buffer_fuzz_testing.h"

namespace {
yeto::Bytes example(yeto::Rng&) { return encode(yeto::rl::examples::heartbeat()); }
}  // namespace
YETO_FUZZ_EXAMPLES(example)

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace yeto::rl;
  const yeto::Bytes bytes = examples::sealed(data, size);
  if (const auto heartbeat = decode_heartbeat(bytes, "input")) {
    YETO_CHECK(decode_heartbeat(encode(*heartbeat), "again") == *heartbeat,
               "it does not round-trip");
    examples::run_trainer(examples::cut(), heartbeat_key(examples::worker()), bytes);
    examples::run_trainer(examples::cut(), heartbeat->control, bytes);
  }
  return 0;
}
