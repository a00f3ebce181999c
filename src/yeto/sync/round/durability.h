// SPDX-License-Identifier: Apache-2.0
// The rule of --durability auto, for the syncer and the planner.
#pragma once

#include <cstdint>

#include "yeto/base/exchange_mode.h"

namespace yeto::sync {

// Whether a checkpoint is written before each broadcast. A gradient round cannot wait for the disk,
// because islands train on stale weights meanwhile.
inline bool commits_each_merge(ExchangeMode exchange, std::uint64_t values) {
  constexpr std::uint64_t kCheckpointBytesMax = std::uint64_t{256} << 20;
  return merges_weights(exchange) && 12 * values <= kCheckpointBytesMax;
}

}  // namespace yeto::sync
