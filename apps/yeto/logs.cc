// SPDX-License-Identifier: Apache-2.0
// `yeto logs`: the logs of a run, each line labelled with the process that wrote it.
#include <algorithm>
#include <array>
#include <cstdio>
#include <set>

#include "verbs.h"
#include "yeto/base/format.h"
#include "yeto/base/terminal.h"
#include "yeto/base/words.h"
#include "yeto/fleet/ops/follow/follow.h"
#include "yeto/fleet/view/run_look.h"
#include "yeto/fleet/view/run_view.h"

namespace yeto::apps {
namespace {

constexpr double kPollS = 0.2;

Result<std::string> since_of(const std::string& text) {
  if (const auto ago =
          config::check_value({.type = config::FlagType::kDuration, .range = "[0,1e9]"}, text)) {
    return utc_text(wall_now() - number_of(*ago).value_or(0));
  }
  std::string time = text.ends_with('Z') ? text.substr(0, text.size() - 1) : text;
  // A day, a minute, a second or a millisecond.
  constexpr std::array<std::size_t, 4> kSizes = {10, 16, 19, 23};
  if (!fleet::begins_log_time(time) || std::ranges::count(kSizes, time.size()) == 0) {
    return fail(ErrorCode::kType, strf("--since: \"{}\" is not a duration or a time", text), "",
                "use a duration such as 15m, or a UTC time such as 2026-01-31T12:00");
  }
  return time;
}

Result<fleet::LogFilter> read_filter(const VerbLine& line, const fleet::RunPaths& paths) {
  fleet::LogFilter out;
  if (line.values.text("o") == "json" && line.values.on("follow")) {
    return fail(ErrorCode::kConflict, "--follow and -o json exclude each other", "",
                "use -o jsonl, which prints one JSON value per line");
  }
  if (line.values.has("since")) {
    YETO_ASSIGN(out.since, since_of(line.values.text("since")));
  }
  const std::vector<std::string> streams = split(line.values.text("stream"), ',');
  const auto named = [&](const char* stream) { return std::ranges::count(streams, stream) > 0; };
  out.provision = named("all") || named("provision");
  out.learner = named("all") || named("learner");
  for (const auto& [flag, value] : {std::pair(config::FlagName("island"), &out.island),
                                    {config::FlagName("attempt"), &out.attempt},
                                    {config::FlagName("node"), &out.node}}) {
    *value = line.values.has(flag) ? std::optional(line.values.integer(flag)) : std::nullopt;
    if (*value && !out.provision && !out.learner) {
      return fail(ErrorCode::kConflict,
                  strf("--{} and --stream {} exclude each other", flag, line.values.text("stream")),
                  "", "remove one of them");
    }
  }
  if (out.island) {
    const fleet::RunLook look = look_at(paths);
    const int islands = look.record ? paths.island_folders(look.record->seats()) : 0;
    if (islands > 0 && *out.island >= islands) {
      return fail(ErrorCode::kRange, strf("the run has no island {}", *out.island),
                  paths.root.string(), strf("its islands are 0 to {}", islands - 1));
    }
  }
  const bool all = named("all") && !out.island && !out.attempt && !out.node;
  out.controller = all || named("controller");
  out.syncer = all || named("syncer");
  if (line.values.has("tail")) {
    out.tail = static_cast<std::size_t>(line.values.integer("tail"));
  }
  return out;
}

// Calls `read` until the run is over or dead. Returns which of them, or nothing after Ctrl-C.
std::optional<std::string> follow_logs(const fleet::RunPaths& paths,
                                       const std::function<void()>& read) {
  catch_interrupt();
  std::set<std::string> known;
  for (int turn = 0; !interrupted(); ++turn) {
    ops::refresh_run(paths, terminal(), true);
    // The state is read first, so that the lines written just before the end are not missed.
    const fleet::RunLook look = glance_at(paths);
    read();
    std::fflush(stdout);
    if (look.far || !look.controller_alive || turn % 10 == 9) {
      const fleet::RunStatus run = read_status(paths);
      print_err(new_problems_text(run, known));
      if (run.dead) {
        return "the run is dead: none of its processes is left";
      }
    }
    if (look.is_over() && !look.controller_alive) {
      return "the run is over: " + read_status(paths).shown_state();
    }
    wait_seconds(look.far ? 10 * kPollS : kPollS);
  }
  return std::nullopt;
}

}  // namespace

ops::Outcome<int> run_logs(const VerbLine& line) {
  YETO_ASSIGN(const fleet::RunPaths paths, find_run(line));
  YETO_ASSIGN(const fleet::LogFilter filter, read_filter(line, paths));
  fleet::LogReader logs = fleet::RunView(paths).logs(filter);
  const std::string form = line.values.text("o");
  std::size_t lines = 0;
  const auto print = [&](const fleet::LogSource& source, std::string_view text) {
    const std::string out = form == "table" ? strf("{} | {}\n", source.label, text)
                            : form == "jsonl"
                                ? log_line_json(source, text) + "\n"
                                : (lines == 0 ? "[\n" : ",\n") + log_line_json(source, text);
    print_out(out);
    ++lines;
  };
  if (line.values.on("follow")) {
    const std::optional<std::string> state = follow_logs(paths, [&] { logs.read(print); });
    if (!state) {
      std::fputs("detached; the run continues\n", stderr);
      return 0;
    }
    logs.finish(print);
    std::fflush(stdout);
    std::fprintf(stderr, "%s\n", state->c_str());
    return 0;
  }
  ops::refresh_run(paths, terminal(), true);
  logs.read(print);
  logs.finish(print);
  if (form == "json") {
    std::puts(lines == 0 ? "[]" : "\n]");
  }
  if (lines == 0) {
    print_err(strf("nothing has been logged {} in {}\n",
                   filter.since.empty() ? "yet" : "since then", paths.logs().string()));
  }
  return 0;
}

}  // namespace yeto::apps
