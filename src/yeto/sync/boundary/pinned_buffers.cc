// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/boundary/pinned_buffers.h"

#include <utility>

namespace yeto::sync::client {

PinnedBuffers::PinnedBuffers(const std::vector<MutableByteView>& buffers, MemoryPool fallback)
    : fallback_(std::move(fallback)) {
  for (const MutableByteView memory : buffers) {
    slots_.emplace_back(std::make_shared<Slot>())->memory = memory;
  }
}

PinnedBuffers::Buffer PinnedBuffers::take(std::uint64_t values, DType dtype) const {
  const std::uint64_t size = values * dtype_bytes(dtype);
  for (const std::shared_ptr<Slot>& slot : slots_) {
    if (slot->memory.size() == size && !slot->is_taken.exchange(true)) {
      const auto release = [slot](const Bytes*) { slot->is_taken = false; };
      std::shared_ptr<const Bytes> lease(&slot->lease, release);
      return {slot->memory, FlatValues(std::move(lease), slot->memory, dtype)};
    }
  }
  const std::shared_ptr<Bytes> memory = fallback_.take(size);
  return {*memory, FlatValues(memory, dtype)};
}

}  // namespace yeto::sync::client
