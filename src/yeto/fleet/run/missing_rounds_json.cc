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

// `rounds` is what the trainer has kept of these, and taken over from others.
std::int64_t rounds_each(const Json& state) {
  return rounds_in(state, state.contains("rounds_each") ? "rounds_each" : "rounds");
}

}  // namespace

std::string MissingRounds::text() const {
  std::string out;
  for (const Trainer& trainer : behind) {
    out += strf("{}island {} trained {} of {} rounds", out.empty() ? "" : ", ", trainer.seat,
                trainer.trained, trainer.planned);
  }
  return out;
}

MissingRounds read_missing_rounds(const RunPaths& paths, const RunRecord& record) {
  const RunSpec spec = record.run_spec();
  const int trainers = record.trainer_seats();
  if (!spec.is_rl() || spec.job.strict_rl_sync || trainers < 2) {
    return {};
  }
  std::vector<Json> states;
  for (int seat = 0; seat < trainers; ++seat) {
    states.push_back(last_rl_state(paths.metrics(seat)));
  }
  const auto time_of = [](const Json& state) { return number_in(state, "ts"); };
  const std::int64_t each = rounds_each(*std::ranges::max_element(states, {}, time_of));
  MissingRounds out;
  double done = 0;
  for (std::size_t seat = 0; seat < states.size(); ++seat) {
    const std::int64_t trained = rounds_in(states[seat], "round");
    // A trainer that has been away since a resume does not know the new limit.
    const std::int64_t planned =
        rounds_each(states[seat]) == each ? rounds_in(states[seat], "rounds") : each;
    const bool is_behind = trained < planned && text_in(states[seat], "early_end").empty();
    done += static_cast<double>(is_behind ? trained : std::max(trained, planned));
    if (is_behind) {
      const bool is_required =
          seat < record.islands.size() && !record.islands[seat].has("optional");
      out.behind.push_back({static_cast<int>(seat), trained, planned, is_required});
    }
  }
  out.trained_share = done / trainers / static_cast<double>(std::max<std::int64_t>(each, 1));
  return out.trained_share < 1 ? out : MissingRounds{};
}

}  // namespace yeto::fleet
