// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/buffer_budget.h"

#include <algorithm>

#include "yeto/sync/broadcast/broadcast.h"

namespace yeto::sync {

BufferSizes buffer_sizes(const Layout& layout, CodecId push_codec, CodecId broadcast_codec,
                         std::uint32_t pipeline) {
  BufferSizes out;
  const CodecId whole = whole_codec(broadcast_codec);
  for (const Fragment& fragment : layout.fragments) {
    out.largest_push = std::max(out.largest_push, transfer_bytes(push_codec, fragment.values));
    out.largest_image = std::max(out.largest_image, transfer_bytes(whole, fragment.values));
  }
  out.values = layout.values();
  out.rounds = std::min(pipeline, static_cast<std::uint32_t>(layout.fragments.size()));
  return out;
}

std::uint64_t automatic_buffer(const BufferSizes& sizes, std::uint32_t learners) {
  return sizes.rounds * learners * sizes.largest_push +
         Broadcasts::kImagesOfSlowReaders * sizes.largest_image;
}

std::uint64_t BufferBudget::cap() const {
  std::uint64_t room = max_buffer_ != 0 ? max_buffer_ : automatic_buffer(sizes_, members_);
  if (memory_ != 0) {
    const std::uint64_t used =
        std::min(kReservedBytes, memory_ / 4) + kStateBytesPerValue * sizes_.values;
    room = std::min(room, memory_ - std::min(memory_, used));
  }
  return std::max(room, members_ * sizes_.largest_push);
}

}  // namespace yeto::sync
