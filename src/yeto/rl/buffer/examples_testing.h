// SPDX-License-Identifier: Apache-2.0
// One example of each of the buffer's objects, for tests and fuzz targets.
#pragma once

#include <vector>

#include "yeto/rl/buffer/formats.h"
#include "yeto/rl/buffer/keys.h"

namespace yeto::rl::examples {

inline WorkerId worker() { return {"rollout-1", {3, 0xabc}}; }
inline Ledger ledger() { return {1, 2, 3, 4, 5, 6, 0, 21}; }

inline std::vector<Group> groups() {
  const Sample sample{{5, 6, 7, 8}, {0, 1, 0, 1}, {0, -0.5F, 0, -2}, {{1, 2, 0}, {3, 4, 1}}};
  Sample scored = sample;
  scored.teacher_logprobs = {0, -1, 0, -3};
  const Episode good{{sample, scored}, "stop", 0.1, {{"format", 1.0}}, ""};
  const Episode failed{{}, "error", std::nullopt, {}, R"(raised "sha256":"x")"};
  return {{4, {good, failed}, 3}, {UINT64_MAX, {}}};
}

inline Control control() {
  return {
      {"v2-ab", 2}, ledger(), {{worker().text(), {{4, 7, 0}, {6, 8, 1}}}}, Outcomes{9, 8, 7, 6}};
}

inline Heartbeat heartbeat() {
  const Job stored{8, segment_key(worker(), 1, 2)};
  return {9,   control_key({1, 2}), 2, 16, {{4, {7, ""}}, {6, stored}}, "the store", "a note", true,
          true};
}

inline Cut cut() {
  return {0,
          2,
          2,
          8,
          {4, 6},
          ledger(),
          {{segment_key(worker(), 1, 2), {{true, false}, "kept"}}},
          {9, 8, 7, 6}};
}

}  // namespace yeto::rl::examples
