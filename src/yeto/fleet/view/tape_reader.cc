// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/view/tape_reader.h"

#include <vector>

#include "yeto/base/json_impl.h"

namespace yeto::fleet {
namespace {

std::map<int, IslandRounds> parts_of(const Json& round) {
  std::map<int, IslandRounds> out;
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

}  // namespace

bool TapeReader::take(std::string_view text) {
  try {
    const Json line = parse_json(text);
    const auto event = line.at("event").get<std::string>();
    if (event == "join" || event == "lost") {
      IslandRounds& island = outside_rounds_.islands[line.at("seat").get<int>()];
      ++(event == "join" ? island.joins : island.losses);
    } else if (event == "run") {
      // Rounds that the checkpoint did not hold are void.
      const auto kept = line.value("versions", std::vector<std::uint64_t>());
      std::erase_if(rounds_, [&](const auto& one) {
        const auto [fragment, version] = one.first;
        return fragment >= kept.size() || version > kept[fragment];
      });
    } else if (event == "round" && line.at("committed") == true) {
      rounds_[{line.at("fragment").get<std::size_t>(), line.at("version").get<std::uint64_t>()}] =
          parts_of(line);
    }
    return true;
  } catch (const Json::exception&) {
    return false;
  }
}

Result<Rounds> TapeReader::read() {
  const bool opened = reader_.read(
      [&](std::string_view line) {
        ++outside_rounds_.lines;
        outside_rounds_.damaged_lines += take(line) ? 0 : 1;
      },
      [&] {
        outside_rounds_ = {};
        rounds_.clear();
      });
  if (!opened) {
    return fail(ErrorCode::kNotFound, "cannot open the tape", reader_.path().string());
  }
  // A last line that lacks only its newline counts. It is read again next time, so it goes into a
  // copy.
  TapeReader all = *this;
  const bool whole = all.take(reader_.unfinished());
  Rounds out = all.outside_rounds_;
  out.lines += whole ? 1 : 0;
  out.unfinished_line = !whole && !reader_.unfinished().empty();
  for (const auto& [which, round] : all.rounds_) {
    for (const auto& [seat, part] : round) {
      IslandRounds& sum = out.islands[seat];
      sum.asked += part.asked;
      sum.merged += part.merged;
      sum.carried += part.carried;
      sum.weight += part.weight;
      out.weight += part.weight;
    }
  }
  return out;
}

}  // namespace yeto::fleet
