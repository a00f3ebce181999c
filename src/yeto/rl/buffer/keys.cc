// SPDX-License-Identifier: Apache-2.0
#include "yeto/rl/buffer/keys.h"

#include <algorithm>
#include <charconv>
#include <vector>

#include "yeto/base/format.h"
#include "yeto/rl/buffer/formats.h"

namespace yeto::rl {
namespace {

// The parts between the dots; none unless there are `count` and the last is `extension`.
std::vector<std::string_view> key_parts(std::string_view key, std::size_t count,
                                        std::string_view extension) {
  std::vector<std::string_view> parts;
  for (std::size_t dot = key.find('.'); dot != std::string_view::npos; dot = key.find('.')) {
    parts.push_back(key.substr(0, dot));
    key.remove_prefix(dot + 1);
  }
  if (parts.size() + 1 != count || key != extension) {
    parts.clear();
  }
  return parts;
}

template <class T>
std::optional<T> key_number(std::string_view text, int base = 10) {
  T value = 0;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), value, base);
  if (error != std::errc() || end != text.data() + text.size()) {
    return std::nullopt;
  }
  return value;
}

std::string incarnation_text(Incarnation incarnation) {
  return strf("{:09}-{:016x}", incarnation.number, incarnation.nonce);
}

std::optional<Incarnation> parse_incarnation(std::string_view text) {
  if (text.size() != 26 || text[9] != '-') {
    return std::nullopt;
  }
  const auto number = key_number<std::uint32_t>(text.substr(0, 9));
  const auto nonce = key_number<std::uint64_t>(text.substr(10), 16);
  return number && nonce ? std::optional(Incarnation{*number, *nonce}) : std::nullopt;
}

}  // namespace

std::string WorkerId::text() const { return strf("{}.{}", name, incarnation_text(incarnation)); }

bool is_worker_name(std::string_view name) {
  return !name.empty() && name.size() <= 64 && std::ranges::all_of(name, [](char c) {
    return (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z') || (c >= '0' && c <= '9') || c == '-' ||
           c == '_';
  });
}

std::string control_key(Incarnation trainer) {
  return strf("control.{}.json", incarnation_text(trainer));
}

std::string heartbeat_key(const WorkerId& worker) { return strf("worker.{}.json", worker.text()); }

std::string segment_key(const WorkerId& worker, std::uint64_t sequence, std::size_t groups) {
  return strf("{}.{:012}.{}.safetensors", worker.text(), sequence, groups);
}

std::optional<Incarnation> parse_control_key(std::string_view key) {
  const auto parts = key_parts(key, 3, "json");
  return !parts.empty() && parts[0] == "control" ? parse_incarnation(parts[1]) : std::nullopt;
}

std::optional<WorkerId> parse_heartbeat_key(std::string_view key) {
  const auto parts = key_parts(key, 4, "json");
  if (parts.empty() || parts[0] != "worker" || !is_worker_name(parts[1])) {
    return std::nullopt;
  }
  const auto incarnation = parse_incarnation(parts[2]);
  return incarnation ? std::optional(WorkerId{std::string(parts[1]), *incarnation}) : std::nullopt;
}

std::optional<std::uint32_t> groups_in_segment(std::string_view key) {
  const auto parts = key_parts(key, 5, "safetensors");
  const auto count = parts.empty() ? std::nullopt : key_number<std::uint32_t>(parts[3]);
  return count && *count >= 1 && *count <= kSegmentGroupsMax ? count : std::nullopt;
}

std::optional<std::uint64_t> position_of_spool_key(std::string_view key) {
  const auto parts = key_parts(key, 3, "safetensors");
  return parts.empty() ? std::nullopt : key_number<std::uint64_t>(parts[0]);
}

}  // namespace yeto::rl
