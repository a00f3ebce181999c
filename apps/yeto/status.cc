// SPDX-License-Identifier: Apache-2.0
// `yeto status`: from the files of the run folder.
#include "status.h"

#include <unistd.h>

#include <algorithm>
#include <array>
#include <cstdio>

#include "table.h"
#include "verbs.h"
#include "yeto/base/clock.h"
#include "yeto/base/format.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/rent/ledger.h"
#include "yeto/fleet/run/observed.h"
#include "yeto/fleet/run/outline.h"

namespace yeto::apps {
namespace {

void fill_from_state(const RunLook& look, StatusView& out) {
  if (look.state) {
    out.exit = look.state->exit;
    out.error = look.state->error;
    out.artifact = look.state->artifact;
    out.usd_h = look.state->usd_h;
    out.spent_usd =
        look.state->spent_usd +
        fleet::usd_of(look.state->usd_h, from_seconds(out.checked_at - look.state->updated_at));
    for (const fleet::StoredIsland& island : look.state->islands) {
      IslandLine line;
      line.id = island.id;
      line.state = island.state;
      line.offer = island.offer;
      line.attempt = island.attempt >= 0 ? std::optional(island.attempt) : std::nullopt;
      line.present = !out.over && (island.state == "RUNNING" || island.state == "NOTICED" ||
                                   island.state == "SUSPECT");
      if (island.handle) {
        line.pid = island.handle->pid;
      }
      out.islands.push_back(line);
    }
  } else if (const auto state = fleet::read_state(look.paths);
             !state && state.error().code != ErrorCode::kNotFound) {
    out.state = "unknown";
    out.warnings.push_back(strf("{}: {}", state.error().where, state.error().what));
  }
}

void fill_from_record(const fleet::RunPaths& paths, StatusView& out) {
  const Result<fleet::RunOutline> run = fleet::read_outline(paths);
  if (!run) {
    out.warnings.push_back(strf("{}: {}", run.error().where, run.error().what));
    return;
  }
  out.age_s = std::max(0.0, out.checked_at - run->created_at);
  // Before the controller wrote a state, and after a `down` that found none, the slots are known
  // all the same.
  for (int seat = 0; seat < std::ssize(run->names) + run->external_seats; ++seat) {
    const auto index = static_cast<std::size_t>(seat);
    const bool slot = index < run->names.size();
    if (index == out.islands.size()) {
      out.islands.emplace_back().id = seat;
      out.islands.back().state = slot ? "PLANNED" : "OPEN";
    }
    out.islands[index].name = slot ? run->names[index] : "";
  }
}

void fill_from_syncer(const RunLook& look, StatusView& out) {
  const Result<fleet::SyncerStatus> status = fleet::read_syncer_status(look.paths.status_json());
  if (!status) {
    return;
  }
  out.global_step = status->global_step;
  out.total_steps = status->total_steps;
  const double stale_s = std::max(0.0, out.checked_at - status->updated_at);
  for (const fleet::SeatStatus& seat : status->seats) {
    for (IslandLine& line : out.islands) {
      if (line.id != seat.seat) {
        continue;
      }
      line.tokens = seat.tokens;
      line.participation = seat.participation;
      if (line.state == "OPEN") {  // who has joined is known to the syncer only
        line.present = !out.over && seat.state == "live";
        line.state = line.present ? "RUNNING" : seat.state == "joining" ? "JOINING" : "LEFT";
      }
      // Of a process that has ended or has not joined, the syncer only knows what was before.
      if (line.present) {
        line.version_lag = seat.version_lag;
      }
      if (line.present && seat.heartbeat_age_s) {
        line.heartbeat_age_s = *seat.heartbeat_age_s + stale_s;
      }
    }
  }
}

// Loss: mean over the islands' newest steps, weighted by their targets. Rate: sum of the islands
// that run.
void fill_from_metrics(const RunLook& look, StatusView& out) {
  double weighted = 0;
  double weight = 0;
  for (const IslandLine& line : out.islands) {
    const fleet::IslandMetrics metrics = fleet::read_last_metrics(look.paths.metrics(line.id));
    if (metrics.loss) {
      const double targets = metrics.targets ? static_cast<double>(*metrics.targets) : 1.0;
      weighted += *metrics.loss * targets;
      weight += targets;
    }
    if (metrics.tokens_per_s && line.present) {
      out.tokens_per_s = out.tokens_per_s.value_or(0) + *metrics.tokens_per_s;
    }
  }
  if (weight > 0) {
    out.loss = weighted / weight;
  }
}

std::string shown(const std::optional<std::int64_t>& value) {
  return value ? strf("{}", *value) : "-";
}
std::string shown(const std::optional<double>& value, int digits) {
  return value ? strf("{:.{}f}", *value, digits) : "-";
}

Row run_row(const StatusView& run) {
  const auto live = std::count_if(run.islands.begin(), run.islands.end(),
                                  [](const IslandLine& line) { return line.state == "RUNNING"; });
  return {run.name,
          run.state,
          run.phase.empty() ? "-" : run.phase,
          run.age_s ? human_seconds(*run.age_s) : "-",
          strf("{}/{}", live, run.islands.size()),
          strf("{}/{}", shown(run.global_step), shown(run.total_steps)),
          shown(run.loss, 4),
          shown(run.tokens_per_s, 0),
          shown(run.usd_h, 2),
          shown(run.spent_usd, 2)};
}

std::string runs_table(const std::vector<StatusView>& runs) {
  std::vector<Row> rows = {
      {"NAME", "STATE", "PHASE", "AGE", "ISLANDS", "STEP", "LOSS", "TOKENS/S", "$/H", "SPENT"}};
  for (const StatusView& run : runs) {
    rows.push_back(run_row(run));
  }
  return table_text(rows);
}

std::string last_words(const fleet::RunPaths& paths, const IslandLine& island) {
  const auto attempt = static_cast<int>(island.attempt.value_or(0));
  for (const auto& file :
       {paths.learner_log(island.id, attempt), paths.node_log(island.id, attempt, 0),
        paths.provision_log(island.id, attempt)}) {
    if (std::error_code problem; std::filesystem::exists(file, problem)) {
      return strf("  last lines of island {}:\n{}\n", island.id, last_lines(file, 50));
    }
  }
  return "";
}

std::string details(const StatusView& run) {
  std::vector<Row> rows = {
      {"ISLAND", "STATE", "PID", "LAG", "PARTICIPATION", "TOKENS", "HEARTBEAT", "MACHINE"}};
  for (const IslandLine& line : run.islands) {
    rows.push_back({strf("{} {}", line.id, line.name), line.state, shown(line.pid),
                    shown(line.version_lag), shown(line.participation, 2), shown(line.tokens),
                    line.heartbeat_age_s ? strf("{:.1f} s ago", *line.heartbeat_age_s) : "-",
                    line.offer.empty() ? "-" : line.offer});
  }
  std::string out = table_text(rows, "  ") + strf("  run {}  folder {}\n", run.run_id, run.folder);
  if (run.exit) {
    out += strf("  exit {}\n", *run.exit);
  }
  if (!run.error.empty()) {
    out += strf("  error: {}\n", run.error);
  }
  if (!run.artifact.empty()) {
    out += strf("  artifact: {}\n", run.artifact);
  }
  for (const IslandLine& line : run.islands) {
    out += line.state == "SETUP_FAILED" ? last_words({run.folder}, line) : "";
  }
  if (run.phase == "KEPT") {
    out += strf("  its machines are kept; end them: yeto down {}\n", run.name);
  }
  if (run.phase == "CONTROL_LOST") {
    out += strf(
        "  the controller is gone; islands and syncer may still train\n"
        "  take it over: yeto launch --resume-run {0}\n  or end it: yeto down {0}\n",
        run.name);
  }
  return out;
}

// Every machine that the run has had, also those that never trained.
int show_costs(const fleet::RunPaths& paths, bool json) {
  keep_up(paths);
  Table rows = {{"MACHINE", "OFFER", "USD_PER_H", "USD", "WORKING_USD", "LOST_USD"}};
  const Nanos now = from_seconds(wall_now());
  for (const auto& file : {paths.far().journal(), paths.journal()}) {
    const auto entries = fleet::read_journal(file);
    if (!entries) {
      return report(entries.error(), json);
    }
    const fleet::Ledger ledger(*entries);
    for (const fleet::Rental& one : ledger.rentals()) {
      const double working = one.seat < 0 ? one.usd(now) : one.working_usd(now);
      rows.push_back({one.token, one.offer, shown(one.usd_h, 2), shown(one.usd(now), 2),
                      shown(working, 2), shown(one.usd(now) - working, 2)});
    }
    if (ledger.traffic_usd() > 0) {
      rows.push_back({"traffic", "-", "-", shown(ledger.traffic_usd(), 2), "-", "-"});
    }
  }
  print_table(rows, {}, json ? "yeto.costs/1" : "");
  return 0;
}

// The newest, and every older one that is not over.
std::vector<StatusView> all_runs(const fleet::Registry& registry, const fleet::FlagValues& flags) {
  const std::vector<fleet::RunPaths> all = registry.list();
  std::int64_t older = flags.on("all") ? 0 : std::ssize(all) - flags.integer("limit");
  std::vector<StatusView> out;
  for (const fleet::RunPaths& paths : all) {
    if (older-- <= 0 ||
        !fleet::is_terminal(fleet::read_state(paths).value_or(fleet::StoredState{}).state)) {
      if (flags.on("refresh")) {
        keep_up(paths);
      }
      out.push_back(status_view(paths));
    }
  }
  if (out.size() < all.size()) {
    std::fprintf(stderr, "%zu older runs are left out; --all shows them\n",
                 all.size() - out.size());
  }
  return out;
}

int show_tape(const VerbLine& line) {
  std::vector<std::string> warnings;
  const Result<Table> table = tape_table(line.values.text("tape"), warnings);
  if (!table) {
    return report(table.error(), line.json);
  }
  print_table(*table, warnings, line.json ? "yeto.tape/1" : "");
  return 0;
}

// The run that is named, or the list. True if all of them are over.
Result<bool> show_runs(const VerbLine& line) {
  const fleet::Registry registry = open_registry();
  const bool one = !line.name.empty();
  std::vector<StatusView> runs;
  if (one) {
    YETO_ASSIGN(const fleet::RunPaths paths, find_run(line));
    keep_up(paths);
    runs.push_back(status_view(paths));
  } else {
    runs = all_runs(registry, line.values);
  }
  if (line.json) {
    print_answer(status_json(runs, one));
  } else if (!runs.empty()) {
    const bool in_place = line.values.has("watch") && ::isatty(STDOUT_FILENO) != 0;
    print_answer(strf("{}{}{}", in_place ? "\033[H\033[2J" : "", runs_table(runs),
                      one ? details(runs.front()) : ""));
  }
  if (runs.empty()) {
    std::fprintf(line.json ? stderr : stdout, "no runs in %s\n", registry.dir().c_str());
  }
  std::fflush(stdout);
  for (const StatusView& run : runs) {
    for (const std::string& warning : run.warnings) {
      std::fprintf(stderr, "warning: %s\n", warning.c_str());
    }
  }
  return std::ranges::all_of(runs, &StatusView::over);
}

Status check_line(const VerbLine& line) {
  const fleet::FlagValues& flags = line.values;
  const bool named = !line.name.empty();
  if (flags.has("tape") && (named || flags.has("watch") || flags.on("refresh"))) {
    return fail(ErrorCode::kConflict, "--tape shows a file, once", "", "yeto status --tape FILE");
  }
  if (flags.on("costs") && (!named || flags.has("watch"))) {
    return fail(ErrorCode::kConflict, "--costs shows one run, once", "",
                "yeto status NAME --costs");
  }
  if (flags.has("watch") && flags.text("o") == "json") {
    return fail(ErrorCode::kConflict, "--watch and -o json exclude each other", "",
                "with -o json stdout holds one value; give -o jsonl");
  }
  const std::array choosers = {named, flags.has("tape"), flags.on("all"), flags.given("limit")};
  if (std::ranges::count(choosers, true) > 1) {
    return fail(ErrorCode::kConflict, "a name, --tape, --all and --limit exclude each other", "",
                "each says what is shown; give one of them");
  }
  return Unit{};
}

}  // namespace

StatusView status_view(const fleet::RunPaths& paths) {
  const RunLook look = glance_at(paths);
  StatusView out;
  out.checked_at = wall_now();
  out.name = look.name;
  out.run_id = look.run_id;
  out.state = look.state_text();
  out.phase = look.phase_text();
  out.over = look.is_over();
  out.folder = paths.root.string();
  fill_from_state(look, out);
  fill_from_record(paths, out);
  fill_from_syncer(look, out);
  fill_from_metrics(look, out);
  if (look.far && !out.over && !look.controller_alive && !look.launching) {
    const double heard = fleet::last_heard(paths);
    out.tokens_per_s.reset();
    out.warnings.push_back(
        strf("the controller of {} was {}; what has happened since is unknown", out.name,
             heard > 0 ? strf("last heard {} ago", human_seconds(out.checked_at - heard))
                       : "never heard"));
  }
  return out;
}

int run_status(int argc, char** argv) {
  const VerbLine line = read_verb_line(fleet::kStatus, argc, argv);
  if (line.exit) {
    return *line.exit;
  }
  if (const Status fit = check_line(line); !fit) {
    return report(fit.error(), line.json);
  }
  if (line.values.has("tape")) {
    return show_tape(line);
  }
  if (line.values.on("costs")) {
    const Result<fleet::RunPaths> paths = find_run(line);
    return paths ? show_costs(*paths, line.json) : report(paths.error(), line.json);
  }
  const bool watches = line.values.has("watch");
  if (watches) {
    catch_interrupt();
  }
  while (!interrupted()) {
    const Result<bool> over = show_runs(line);
    if (!over || *over || !watches) {
      return over ? 0 : report(over.error(), line.json);
    }
    wait_seconds(line.values.number("watch"));
  }
  return 0;
}

}  // namespace yeto::apps
