// SPDX-License-Identifier: Apache-2.0
// Hands out the pinned memory that a trainer has lent to the boundary. Thread-safe.
#pragma once

#include <atomic>
#include <cstdint>
#include <memory>
#include <vector>

#include "yeto/sync/boundary/flat_values.h"
#include "yeto/sync/jobs/memory_pool.h"

namespace yeto::sync::client {

class PinnedBuffers {
 public:
  // The caller fills `memory`. It is free again when the last copy of `values` is gone.
  struct Buffer {
    MutableByteView memory;
    FlatValues values;
  };

  PinnedBuffers(const std::vector<MutableByteView>& buffers, MemoryPool fallback);

  // A free buffer of exactly this size, or else memory of the fallback.
  Buffer take(std::uint64_t values, DType dtype) const;

 private:
  struct Slot {
    MutableByteView memory;
    std::atomic<bool> is_taken = false;
    Bytes lease;
  };

  std::vector<std::shared_ptr<Slot>> slots_;
  MemoryPool fallback_;
};

}  // namespace yeto::sync::client
