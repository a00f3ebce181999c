// SPDX-License-Identifier: Apache-2.0
#include <fstream>
#include <map>

#include "status.h"
#include "yeto/base/clock.h"
#include "yeto/base/json_impl.h"

namespace yeto::apps {
namespace {

using Json = nlohmann::ordered_json;

Json text_or_null(const std::string& text) { return text.empty() ? Json(nullptr) : Json(text); }

Json run_json(const StatusView& run) {
  Json islands = Json::array();
  for (const IslandLine& island : run.islands) {
    islands.push_back({{"id", island.id},
                       {"state", island.state},
                       {"name", text_or_null(island.name)},
                       {"attempt", or_null(island.attempt)},
                       {"offer", text_or_null(island.offer)},
                       {"pid", or_null(island.pid)},
                       {"version_lag", or_null(island.version_lag)},
                       {"participation", or_null(island.participation)},
                       {"tokens", or_null(island.tokens)},
                       {"heartbeat_age_s", or_null(island.heartbeat_age_s)}});
  }
  return {{"schema", "yeto.status/1"},
          {"name", run.name},
          {"run_id", text_or_null(run.run_id)},
          {"state", run.state},
          {"phase", text_or_null(run.phase)},
          {"exit", or_null(run.exit)},
          {"global_step", or_null(run.global_step)},
          {"total_steps", or_null(run.total_steps)},
          {"loss", or_null(run.loss)},
          {"tokens_per_s", or_null(run.tokens_per_s)},
          {"usd_per_h", or_null(run.usd_h)},
          {"spent_usd", or_null(run.spent_usd)},
          {"checked_at", utc_text(run.checked_at)},
          {"age_s", or_null(run.age_s)},
          {"islands", islands},
          {"warnings", run.warnings}};
}

// Of one island.
struct Part {
  int asked = 0, merged = 0, carried = 0, joins = 0, losses = 0;
  double weight = 0;
};
using Parts = std::map<int, Part>;  // by seat

struct Tape {
  // Throws what a line of another form causes.
  void take(const Json& line) {
    const auto event = line.at("event").get<std::string>();
    if (event == "join" || event == "lost") {
      Part& part = parts[line.at("seat").get<int>()];
      ++(event == "join" ? part.joins : part.losses);
    } else if (event == "run") {
      // Rounds that the checkpoint did not hold are void.
      const auto kept = line.value("versions", std::vector<std::uint64_t>());
      std::erase_if(rounds, [&](const auto& one) {
        const auto [fragment, version] = one.first;
        return fragment >= kept.size() || version > kept[fragment];
      });
    } else if (event == "round" && line.at("committed") == true) {
      rounds[{line.at("fragment").get<std::size_t>(), line.at("version").get<std::uint64_t>()}] =
          parts_of(line);
    }
  }

  static Parts parts_of(const Json& round) {
    Parts out;
    for (const Json& seat : round.value("expected", Json())) {
      ++out[seat.get<int>()].asked;
    }
    for (const Json& seat : round.value("responded", Json())) {
      ++out[seat.get<int>()].merged;
    }
    for (const Json& one : round.value("carried", Json())) {
      ++out[one.at("seat").get<int>()].carried;
    }
    for (const Json& one : round.value("weights", Json())) {
      out[one.at("seat").get<int>()].weight += one.at("weight").get<double>();
    }
    return out;
  }

  Table table() const {
    Parts sums = parts;
    double weight = 0;
    for (const auto& [which, round] : rounds) {
      for (const auto& [seat, part] : round) {
        Part& sum = sums[seat];
        sum.asked += part.asked;
        sum.merged += part.merged;
        sum.carried += part.carried;
        sum.weight += part.weight;
        weight += part.weight;
      }
    }
    Table out = {{"ISLAND", "ASKED", "MERGED", "CARRIED", "JOINS", "LOSSES", "SHARE"}};
    for (const auto& [seat, sum] : sums) {
      Row& row = out.emplace_back();
      for (const int count : {seat, sum.asked, sum.merged, sum.carried, sum.joins, sum.losses}) {
        row.push_back(std::to_string(count));
      }
      row.push_back(weight > 0 ? strf("{:.3f}", sum.weight / weight) : "-");
    }
    return out;
  }

  Parts parts;                                                    // outside of rounds
  std::map<std::pair<std::size_t, std::uint64_t>, Parts> rounds;  // by fragment and version
};

}  // namespace

std::string status_json(const std::vector<StatusView>& runs, bool one) {
  Json out = Json::array();
  for (const StatusView& run : runs) {
    out.push_back(run_json(run));
  }
  return (one && !out.empty() ? out[0] : out).dump(2, ' ', false, Json::error_handler_t::replace) +
         "\n";
}

Result<Table> tape_table(const std::string& file, std::vector<std::string>& warnings) {
  constexpr const char* kHint = "the tape of a run is events/syncer.jsonl in its folder";
  std::ifstream in(file);
  if (!in) {
    return fail(ErrorCode::kNotFound, "--tape: the file cannot be opened", file, kHint);
  }
  Tape tape;
  std::size_t lines = 0;
  std::size_t broken = 0;
  for (std::string line; std::getline(in, line); ++lines) {
    try {
      tape.take(Json::parse(line));
    } catch (const Json::exception&) {
      ++broken;
    }
  }
  if (broken == lines) {
    return fail(ErrorCode::kData, "--tape: the file holds no event", file, kHint);
  }
  if (broken > 0) {
    warnings.push_back(strf("{} of {} lines cannot be read and are left out", broken, lines));
  }
  return tape.table();
}

}  // namespace yeto::apps
