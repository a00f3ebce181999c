// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <fstream>

#include "yeto/fleet/run/json_fields_impl.h"
#include "yeto/fleet/run/missing_rounds.h"

namespace yeto::fleet {
namespace {

// Null if the trainer has never reported.
Json last_rl_state(const std::filesystem::path& metrics) {
  constexpr std::streamoff kTailBytes = 8 << 20;
  std::ifstream in(metrics, std::ios::ate);
  in.seekg(std::max<std::streamoff>(0, static_cast<std::streamoff>(in.tellg()) - kTailBytes));
  std::vector<std::string> lines;
  for (std::string line; std::getline(in, line);) {
    if (line.find("\"rl_state\"") != line.npos) {
      lines.push_back(std::move(line));
    }
  }
  for (; !lines.empty(); lines.pop_back()) {  // A kill may have torn the last one.
    if (Json json = try_parse_json(lines.back()); text_in(json, "event") == "rl_state") {
      return json;
    }
  }
  return nullptr;
}

std::int64_t rounds_in(const Json& state, const char* key) {
  return whole_number<std::int64_t>(member(state, key)).value_or(0);
}

}  // namespace

double MissingRounds::trained_share() const {
  double missing = 0;
  for (const Trainer& trainer : behind) {
    missing += 1 - static_cast<double>(trainer.trained) / static_cast<double>(rounds_each);
  }
  return 1 - missing / std::max(1, trainers);
}

std::string MissingRounds::text() const {
  std::string out;
  for (const Trainer& trainer : behind) {
    out += strf("{}island {} trained {} of {} rounds", out.empty() ? "" : ", ", trainer.seat,
                trainer.trained, rounds_each);
  }
  return out;
}

MissingRounds read_missing_rounds(const RunPaths& paths, const RunRecord& record) {
  const RunSpec spec = record.run_spec();
  MissingRounds out{.trainers = record.trainer_seats()};
  if (!spec.is_rl() || spec.job.strict_rl_sync || out.trainers < 2) {
    return out;
  }
  std::vector<Json> states;
  for (int seat = 0; seat < out.trainers; ++seat) {
    states.push_back(last_rl_state(paths.metrics(seat)));
  }
  // A trainer that has been away since a resume does not know the new limit.
  const auto time_of = [](const Json& state) { return number_in(state, "ts"); };
  out.rounds_each = rounds_in(*std::ranges::max_element(states, {}, time_of), "rounds");
  for (std::size_t seat = 0; seat < states.size(); ++seat) {
    const std::int64_t trained = rounds_in(states[seat], "round");
    if (trained < out.rounds_each && text_in(states[seat], "early_end").empty()) {
      const bool is_required =
          seat < record.islands.size() && !record.islands[seat].has("optional");
      out.behind.push_back({static_cast<int>(seat), trained, is_required});
    }
  }
  return out;
}

}  // namespace yeto::fleet
