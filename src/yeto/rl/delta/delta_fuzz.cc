// SPDX-License-Identifier: Apache-2.0
// Any bytes as a delta: both kinds of loops refuse it, or give the same values. Any bytes as new
// values: they round-trip, and their delta with one changed byte does no harm.
#include <algorithm>
#include <vector>

#include "yeto/base/fuzz_testing.h"
#include "yeto/rl/delta/delta.h"

namespace {

using namespace yeto;
using Block = std::vector<std::uint16_t>;

void apply_with_both(ByteView delta, Block best) {
  Block portable = best;
  const bool fits = rl::apply_delta(delta, best);
  YETO_CHECK(
      fits == rl::apply_delta(delta, portable, rl::DeltaLoops::kPortable) && best == portable,
      "the two kinds of loops disagree");
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  fuzz::Input in(data, size);
  Block before(in.byte());
  const auto damage = in.number<std::uint16_t>();
  std::ranges::generate(before, [&] { return in.number<std::uint16_t>(); });
  const ByteView rest = in.rest();
  apply_with_both(rest, before);

  Block after = before;
  for (std::size_t i = 0; i + 2 < rest.size() && !after.empty(); i += 3) {
    after[rest[i] % after.size()] ^= static_cast<std::uint16_t>(rest[i + 1] | rest[i + 2] << 8U);
  }
  Bytes delta = rl::encode_delta(before, after);
  Block values = before;
  YETO_CHECK(rl::apply_delta(delta, values) && values == after, "a delta does not round-trip");
  if (!delta.empty()) {
    delta[(damage >> 8U) % delta.size()] ^= static_cast<std::uint8_t>(damage);
    apply_with_both(delta, before);
  }
  return 0;
}
