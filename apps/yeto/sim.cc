// SPDX-License-Identifier: Apache-2.0
// `yeto sim`: the search for broken rules over seeds, and plans of fleets.
#include <algorithm>
#include <cstdio>
#include <cstdlib>

#include "verbs.h"
#include "yeto/base/clock.h"
#include "yeto/base/format.h"
#include "yeto/base/log.h"
#include "yeto/base/output_file.h"
#include "yeto/codec/codec.h"
#include "yeto/config/conditions.h"
#include "yeto/config/nearest.h"
#include "yeto/fleet/shape/shape.h"
#include "yeto/sync/sim/planning.h"
#include "yeto/sync/sim/seeds.h"

namespace yeto::apps {

extern const char* const kCommit;  // written by cmake/Commit.cmake

namespace {

using config::FlagValues;
namespace sim = sync::sim;

constexpr std::uint64_t kMostSeeds = 1'000'000'000;
constexpr const char* kRooms[] = {"core", "round", "network", "client", "jobs", "world"};

template <class T>
Result<T> at_flag(Result<T> value, const std::string& flag) {
  return value ? value : fail(value.error().code, value.error().what, flag, value.error().hint);
}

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

Result<std::uint64_t> parse_params(const std::string& text) {
  char* end = nullptr;
  double value = std::strtod(text.c_str(), &end);
  const std::string rest = end;
  for (const auto& [name, factor] : {std::pair{"k", 1e3}, {"M", 1e6}, {"B", 1e9}, {"T", 1e12}}) {
    value *= rest == name ? factor : 1.0;
  }
  const bool unit = rest.empty() || rest == "k" || rest == "M" || rest == "B" || rest == "T";
  if (text.empty() || !unit || !(value >= 1.0 && value <= 1e14)) {
    return fail(ErrorCode::kType, strf("\"{}\" is not a number of trainable parameters", text),
                "--params", "use a number such as 9e9, 40M or 1.5B");
  }
  return static_cast<std::uint64_t>(value);
}

template <class T>
Status read_flag(const FlagValues& values, config::FlagName flag,
                 Result<T> (*parse)(std::string_view), T& out) {
  if (values.has(flag)) {
    YETO_ASSIGN(out, at_flag(parse(values.text(flag)), strf("--{}", flag)));
  }
  return Unit{};
}

Status read_link(const std::string& link, sim::PlanningOptions& out) {
  const std::size_t comma = link.find(',');
  if (comma == std::string::npos) {
    return fail(ErrorCode::kType, strf("\"{}\" has no round trip time", link), "--link",
                "use BANDWIDTH,RTT, such as 1Gbit,80ms");
  }
  YETO_ASSIGN(out.bytes_per_s, at_flag(sim::parse_rate(link.substr(0, comma)), "--link"));
  YETO_ASSIGN(out.round_trip, at_flag(sim::parse_duration(link.substr(comma + 1)), "--link"));
  return Unit{};
}

// What no flag says is as the planner assumes it.
Result<sim::PlanningOptions> read_plan(const FlagValues& values) {
  sim::PlanningOptions out;
  out.learners = static_cast<std::uint32_t>(values.integer("learners"));
  YETO_ASSIGN(out.params, parse_params(values.text("params")));
  out.exchange = config::exchange_of(values);
  const bool gradients = exchanges_gradients(out.exchange);
  out.fragments = gradients ? 1 : static_cast<std::uint32_t>(values.integer("fragments"));
  YETO_ASSIGN(out.codec, codec::codec_from_name(values.text("codec", gradients ? "q4" : "bf16")));
  out.sync_interval_steps =
      gradients ? 1 : static_cast<std::uint32_t>(values.integer("sync-interval-steps"));
  out.pipeline = static_cast<std::uint32_t>(values.integer("pipeline"));
  out.quorum =
      values.text("quorum") == "auto" ? 0 : static_cast<std::uint32_t>(values.integer("quorum"));
  fleet::Priors priors;
  YETO_TRY(read_priors(priors));
  out.bytes_per_s = priors.link_internet_bit_s / 8;
  out.round_trip = from_seconds(priors.rtt_internet_s);
  out.restart = from_seconds(priors.detect_s + priors.provision_s + priors.setup_s);
  if (values.has("link")) {
    YETO_TRY(read_link(values.text("link"), out));
  }
  YETO_TRY(read_flag(values, "syncer-link", &sim::parse_rate, out.syncer_bytes_per_s));
  YETO_TRY(read_flag(values, "step", &sim::parse_duration, out.step));
  YETO_TRY(read_flag(values, "mtbf", &sim::parse_duration, out.mtbf));
  YETO_TRY(read_flag(values, "restart", &sim::parse_duration, out.restart));
  out.tokens = static_cast<std::uint64_t>(values.integer("tokens-per-step"));
  out.hours = values.number("hours");
  out.everything = values.on("everything");
  out.seed = static_cast<std::uint64_t>(values.integer("seed"));
  YETO_TRY(sim::check(out));
  return out;
}

ops::Outcome<int> plan(const FlagValues& values, bool json) {
  YETO_ASSIGN(const sim::PlanningOptions options, read_plan(values));
  const std::string file = values.text("timeline");
  if (!file.empty() && !file.ends_with(".html") && !file.ends_with(".png")) {
    return fail(ErrorCode::kType, strf("\"{}\" must end in .html or .png", file), "--timeline",
                "name the file plan.html or plan.png");
  }
  const bool is_png = file.ends_with(".png");
  std::optional<OutputFile> timeline;
  if (!file.empty()) {
    YETO_ASSIGN(timeline, OutputFile::check(file, is_png ? kImageMark : kPageMark));
  }
  set_log_level(LogLevel::kError);
  const sim::PlanningReport result = sim::run_planning(options);
  if (timeline) {
    const auto format = is_png ? sim::TimelineFormat::kPng : sim::TimelineFormat::kHtml;
    YETO_ASSIGN(const std::string content, sim::render_timeline(result, format));
    YETO_TRY(timeline->write(content));
  }
  print_answer(json ? sim::report_json(result) : sim::report_text(result));
  return result.violation.empty() ? 0 : 1;
}

}  // namespace

ops::Outcome<int> run_sim(const VerbLine& line) {
  const bool seeds = line.values.has("seeds");
  if (seeds == line.values.has("params")) {
    return fail(ErrorCode::kUsage,
                seeds ? "--seeds and --params exclude each other"
                      : "yeto sim needs --seeds for a search or --params for a plan",
                "", "yeto sim --seeds 1..1000, or yeto sim --learners 8 --params 40M");
  }
  return seeds ? search(line.values, line.json) : plan(line.values, line.json);
}

}  // namespace yeto::apps
