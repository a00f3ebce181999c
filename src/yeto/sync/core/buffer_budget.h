// SPDX-License-Identifier: Apache-2.0
// The budget of buffers: how many bytes of pushes and images the syncer may hold. Pure arithmetic;
// who uses what is told by Rounds.
//
// Counted: the pushes that open rounds have asked for (reserved at launch, whether they have come
// or not), late pushes (on the way or carried), and images that only slow readers keep alive. Not
// counted, because they are the state of the run like the master values: the newest image of each
// fragment with its deltas, the donor's initial values, the final values.
#pragma once

#include <algorithm>
#include <cstdint>

#include "yeto/sync/core/events.h"

namespace yeto::sync {

// What the syncer's machine needs for its system and other processes, and what a syncer that merges
// weights holds for each value, besides buffers.
inline constexpr std::uint64_t kReservedBytes = 8'000'000'000;
inline constexpr std::uint64_t kStateBytesPerValue = 12;

// Sizes of a run, in bytes.
struct BufferSizes {
  std::uint64_t largest_push = 0;
  std::uint64_t largest_image = 0;
  std::uint32_t rounds = 0;  // in flight at most
  std::uint64_t values = 0;  // of all fragments
};
BufferSizes buffer_sizes(const Layout& layout, CodecId push_codec, CodecId broadcast_codec,
                         std::uint32_t pipeline);

// D·N·largest push + 4 images.
std::uint64_t automatic_buffer(const BufferSizes& sizes, std::uint32_t learners);

// The budget of one run. The automatic one grows with the most members that were present at once.
// It stays within the machine's memory, but always holds one round.
class BufferBudget {
 public:
  explicit BufferBudget(const CoreOptions& options)
      : max_buffer_(options.max_buffer), memory_(options.memory), members_(options.learners) {}
  void set_sizes(const BufferSizes& sizes) { sizes_ = sizes; }
  void note_members(std::uint32_t present) { members_ = std::max(members_, present); }

  const BufferSizes& sizes() const { return sizes_; }
  std::uint64_t cap() const;

 private:
  const std::uint64_t max_buffer_;
  const std::uint64_t memory_;
  std::uint32_t members_;
  BufferSizes sizes_;
};

struct BufferUse {
  std::uint64_t reserved = 0;  // for pushes of open rounds
  std::uint64_t late = 0;
  std::uint64_t images = 0;  // kept only by transfers under way
  std::uint64_t total() const { return reserved + late + images; }
};

}  // namespace yeto::sync
