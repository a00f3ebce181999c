// SPDX-License-Identifier: Apache-2.0
// The names of the buffer's objects. Every key names the one process that writes it.
#pragma once

#include <compare>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>

namespace yeto::rl {

inline constexpr std::string_view kTopFolder = "";  // Control objects and heartbeats.
inline constexpr std::string_view kSegmentsFolder = "segments";
inline constexpr std::string_view kKeptFolder = "kept";
inline constexpr std::string_view kDamagedFolder = "damaged";
inline constexpr std::string_view kSpoolFolder =
    "spool";  // On the worker's disk, not in the store.

// One process of a trainer or worker; a greater one replaces a lesser one. A process takes the
// highest number in the store plus one. The random nonce separates two that took the same number.
struct Incarnation {
  std::uint32_t number = 0;
  std::uint64_t nonce = 0;
  auto operator<=>(const Incarnation&) const = default;
};

struct WorkerId {
  std::string name;
  Incarnation incarnation;
  std::string text() const;
};

// A worker's name has 1 to 64 letters, digits, hyphens and underscores.
bool is_worker_name(std::string_view name);

std::string control_key(Incarnation trainer);
std::string heartbeat_key(const WorkerId& worker);
std::string segment_key(const WorkerId& worker, std::uint64_t sequence, std::size_t groups);

// Each of these gives nothing for a key of another kind.
std::optional<Incarnation> parse_control_key(std::string_view key);
std::optional<WorkerId> parse_heartbeat_key(std::string_view key);
std::optional<std::uint32_t> groups_in_segment(std::string_view key);
std::optional<std::uint64_t> position_of_spool_key(std::string_view key);

}  // namespace yeto::rl
