// SPDX-License-Identifier: Apache-2.0
// The buffer's objects as bytes (docs/formats/rl_buffer.md). Each has a schema and a SHA-256.
// A decoder fails with kDamaged, also for a newer schema, and names `where`. Thread-safe.
#pragma once

#include <compare>
#include <cstdint>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/bytes.h"
#include "yeto/base/result.h"
#include "yeto/rl/buffer/group.h"

namespace yeto::rl {

inline constexpr std::uint64_t kObjectBytesMax = std::uint64_t{1} << 30;
inline constexpr std::uint32_t kSegmentGroupsMax = 4096;

// Every received group is waiting, or has exactly one of the six fates.
struct Ledger {
  std::uint64_t trained = 0;
  std::uint64_t filtered = 0;   // Its rewards were all equal.
  std::uint64_t stale = 0;      // Its policy was outside the age bound.
  std::uint64_t duplicate = 0;  // Another group of its position came first.
  std::uint64_t failed = 0;     // Too few of its episodes had a reward.
  std::uint64_t invalid = 0;    // Its segment was damaged, or its tokens made no sense.
  std::uint64_t waiting = 0;
  std::uint64_t received = 0;

  bool balances() const {
    return trained + filtered + stale + duplicate + failed + invalid + waiting == received;
  }
  bool operator==(const Ledger&) const = default;
};

struct Release {
  std::string key;
  std::uint32_t version = 0;
  bool operator==(const Release&) const = default;
};

// The order to generate one position. A new ticket asks for it once more.
struct Slot {
  std::uint64_t position = 0;
  std::uint64_t ticket = 0;
  std::uint32_t version_min = 0;  // The oldest policy that may start it.
  auto operator<=>(const Slot&) const = default;
};

// What the trainer tells its workers.
struct Control {
  Release release;
  Ledger ledger;
  std::map<std::string, std::vector<Slot>> slots;  // By worker id, in ascending position.
  std::optional<Outcomes> episodes = {};           // Empty if they were not counted.
  bool operator==(const Control&) const = default;
};

// A position that a worker has started.
struct Job {
  std::uint64_t ticket = 0;
  std::string segment;  // The key under which it was stored; empty until then.
  bool operator==(const Job&) const = default;
};

// What a worker tells its trainer.
struct Heartbeat {
  std::uint64_t beat = 0;                // Counts the writes, so that each differs from the last.
  std::string control;                   // The key of the control object that it follows.
  std::optional<std::uint32_t> version;  // Of the served policy, if that trainer announced it.
  std::uint64_t capacity = 0;            // Groups that it can generate at once.
  std::map<std::uint64_t, Job> jobs;     // By position.
  std::string waiting_for;
  std::string note;
  bool busy = false;  // With work that may lead to samples.
  bool left = false;  // It has stopped, so its positions can go to others at once.
  bool operator==(const Heartbeat&) const = default;
};

struct SegmentProgress {
  std::vector<bool> has_fate;  // One per group.
  std::string keep_in;         // The folder to which it moves instead of being deleted, or empty.
  bool operator==(const SegmentProgress&) const = default;
};

// The buffer's part of a round cut. It lacks the groups that no round has counted yet: they are
// read again from the store.
struct Cut {
  std::uint32_t seat = 0;
  std::uint32_t seats = 1;
  std::uint32_t version = 0;
  std::uint64_t next_position = 0;
  std::vector<std::uint64_t> open_positions;  // Those below `next_position` that are still needed.
  Ledger ledger;
  std::map<std::string, SegmentProgress> segments;  // By key.
  Outcomes episodes = {};
  bool operator==(const Cut&) const = default;
};

// kData if a sample's arrays differ in length or the segment is too large. A reward that is not
// finite is stored as a failure.
Result<Bytes> encode_segment(std::span<const Group> groups);
Bytes encode(const Control& control);
Bytes encode(const Heartbeat& heartbeat);
Bytes encode(const Cut& cut);

Result<std::vector<Group>> decode_segment(ByteView bytes, std::string_view where);
Result<Control> decode_control(ByteView bytes, std::string_view where);
Result<Heartbeat> decode_heartbeat(ByteView bytes, std::string_view where);
Result<Cut> decode_cut(ByteView bytes, std::string_view where);

// Writes an object's SHA-256 into it. Returns false if it has no place for one.
bool seal(Bytes& bytes);

}  // namespace yeto::rl
