// SPDX-License-Identifier: Apache-2.0
// Sums up the rounds on a syncer's tape (docs/formats/tape.md) as it grows. Not thread-safe.
#pragma once

#include <cstdint>
#include <map>
#include <utility>

#include "yeto/base/result.h"
#include "yeto/fleet/view/line_reader.h"

namespace yeto::fleet {

struct IslandRounds {
  int asked = 0;    // Rounds that expected a push from the island.
  int merged = 0;   // Pushes that were merged in their own round.
  int carried = 0;  // Late pushes that were merged in a later round.
  int joins = 0;
  int losses = 0;
  double weight = 0;  // The sum of its merge weights.
};

// Only committed rounds count, and not those that a restarted syncer has rolled back.
struct Rounds {
  std::map<int, IslandRounds> islands;
  double weight = 0;  // Of all islands.
  std::size_t lines = 0;
  std::size_t damaged_lines = 0;  // They are skipped.
  bool unfinished_line = false;   // The tape ends in half a line, which is not counted yet.
};

class TapeReader {
 public:
  explicit TapeReader(std::filesystem::path path) : reader_(std::move(path)) {}
  // The sums over the whole tape; only new lines are parsed. kNotFound if it cannot be opened.
  Result<Rounds> read();

 private:
  // Returns false, and changes nothing, if the line is not an event.
  bool take(std::string_view text);

  LineReader reader_;
  Rounds outside_rounds_;
  // By fragment and version.
  std::map<std::pair<std::size_t, std::uint64_t>, std::map<int, IslandRounds>> rounds_;
};

}  // namespace yeto::fleet
