// SPDX-License-Identifier: Apache-2.0
// `yeto sim`: the search for broken rules over seeds.
#include <algorithm>
#include <cstdio>
#include <cstdlib>

#include "verbs.h"
#include "yeto/base/clock.h"
#include "yeto/base/format.h"
#include "yeto/base/log.h"
#include "yeto/config/conditions.h"
#include "yeto/config/nearest.h"
#include "yeto/sync/sim/seeds.h"

namespace yeto::apps {

extern const char* const kCommit;  // written by cmake/Commit.cmake

namespace {

using config::FlagValues;
namespace sim = sync::sim;

constexpr std::uint64_t kMostSeeds = 1'000'000'000;
constexpr const char* kRooms[] = {"core", "round", "network", "client", "jobs", "world"};

Result<sim::SeedSearch> parse_seeds(const std::string& text) {
  char* end = nullptr;
  sim::SeedSearch range{kCommit};
  range.first = range.last = std::strtoull(text.c_str(), &end, 10);
  const bool one = *end == '\0';
  if (!one && end[0] == '.' && end[1] == '.') {
    range.last = std::strtoull(end + 2, &end, 10);
  }
  if (text.empty() || text[0] < '0' || text[0] > '9' || *end != '\0' || range.last < range.first ||
      range.last - range.first > kMostSeeds) {
    return fail(ErrorCode::kType, strf("\"{}\" is not a range of seeds", text), "--seeds",
                "use a range such as 1..1000, or one number");
  }
  return range;
}

Result<sim::Trace> parse_trace(const std::string& text) {
  sim::Trace trace;
  for (std::size_t from = 0; from < text.size();) {
    const std::size_t to = std::min(text.find(',', from), text.size());
    const std::string room = text.substr(from, to - from);
    if (std::find(std::begin(kRooms), std::end(kRooms), room) == std::end(kRooms)) {
      const std::vector<std::string> names(std::begin(kRooms), std::end(kRooms));
      return fail(ErrorCode::kType, strf("there is no component \"{}\" to trace", room), "--trace",
                  strf("use {}", config::or_list(names)));
    }
    trace.rooms.insert(room);
    trace.out = stdout;
    from = to + 1;
  }
  return trace;
}

ops::Outcome<int> search(const FlagValues& values, bool json) {
  YETO_ASSIGN(sim::SeedSearch range, parse_seeds(values.text("seeds")));
  YETO_ASSIGN(const sim::Trace trace, parse_trace(values.text("trace")));
  set_log_level(LogLevel::kError);
  range.exchange = config::exchange_of(values);
  const auto change = [&](sim::Plan& plan) {
    if (exchanges_gradients(range.exchange)) {
      draw_gradients(plan);
    } else if (trains_alone(range.exchange)) {
      draw_no_exchange(plan);
    }
  };
  if (trace.out != nullptr && !json) {
    for (std::uint64_t seed = range.first; seed <= range.last; ++seed) {
      std::printf("seed %llu\n", static_cast<unsigned long long>(seed));
      sim::Plan plan = sim::plan_of_seed(seed);
      change(plan);
      const sim::Outcome outcome = sim::World(plan, trace).run();
      std::printf("%s\n", outcome.good() ? "all invariants held" : outcome.violation.c_str());
    }
  }
  const Nanos began = monotonic_now();
  const sim::SeedReport found = sim::run_seeds(range.first, range.last, change);
  range.took_s = seconds(monotonic_now() - began);
  print_answer(json ? search_json(range, found) : search_text(range, found));
  return found.good() ? 0 : 1;
}

}  // namespace

ops::Outcome<int> run_sim(const VerbLine& line) { return search(line.values, line.json); }

}  // namespace yeto::apps
