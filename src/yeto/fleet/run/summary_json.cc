// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <fstream>
#include <map>

#include "yeto/artifact/best.h"
#include "yeto/base/json_impl.h"
#include "yeto/fleet/run/delivery.h"
#include "yeto/fleet/run/journal.h"
#include "yeto/fleet/run/observed.h"
#include "yeto/fleet/run/problems_json.h"

namespace yeto::fleet {
namespace {

struct SummaryFigures {
  std::optional<double> first_ts, last_ts;  // of training steps, wall seconds
  std::map<std::string, Json> eval;         // "before", "after" → loss
  std::map<std::string, Json> sample, metrics;
  std::map<std::string, std::optional<double>> newest_ts;  // Of each kind of these.
  std::optional<double> best;  // The validation loss of the stored best version.
  Json best_step;
  std::int64_t commits = 0;
  // Of an RL run: the held-out rewards, the best of them after the start, and the finished rounds.
  std::optional<double> reward_before, reward_after, reward_best;
  std::optional<double> after_ts;
  Json best_round, rounds, repeated_rounds;
  Json heldout_before, heldout_after;  // The whole evaluations, with their denominators.
};

void take_rl_evaluation(const Json& json, SummaryFigures& out) {
  const std::optional<double> reward = number_in(json, "reward");
  const std::string when = text_in(json, "when");
  Json scores = json;
  for (const char* key : {"ts", "event", "when", "id", "schema", "row_scores"}) {
    scores.erase(key);
  }
  if (when == "before") {
    out.heldout_before = out.reward_before ? out.heldout_before : scores;
    out.reward_before = out.reward_before ? out.reward_before : reward;
    return;
  }
  if (when == "after" && number_in(json, "ts") >= out.after_ts) {
    out.after_ts = number_in(json, "ts");
    out.reward_after = reward;
    out.heldout_after = std::move(scores);
  }
  if (const auto before = number_in(member(json, "rescaled"), "before")) {
    out.reward_before = before;
  }
  if (const auto best = number_in(member(json, "rescaled"), "best")) {
    out.reward_best = best;
  }
  if (reward && reward >= out.reward_best) {  // The trainer also keeps the later of two equals.
    out.reward_best = reward;
    out.best_round = member(json, "version");
  }
}

// Before the run was resumed, another island may have reported the same `kind` of event.
bool is_newest(const Json& json, const std::string& kind, SummaryFigures& out) {
  std::optional<double>& newest = out.newest_ts[kind];
  const std::optional<double> ts = number_in(json, "ts");
  newest = std::max(newest, ts);
  return ts == newest;
}

// One object of an island: a step, an evaluation or a sample.
void take_metric(const Json& json, SummaryFigures& out) {
  const std::string event = json.value("event", "");
  const std::string when = json.value("when", "");
  if (event == "eval" && json.contains("loss")) {
    if (is_newest(json, event + when, out)) {
      out.eval[when] = json["loss"];
      out.metrics[when] = member(json, "metrics");
    }
  } else if (event == "rl_eval") {
    take_rl_evaluation(json, out);
  } else if (event == "rl_state") {
    out.rounds = member(json, "round");
    out.repeated_rounds = member(json, "repeated_rounds");
  } else if (event == "sample" && is_newest(json, event + when, out)) {
    out.sample[when] = json.contains("text") ? json["text"] : Json();
  } else if (event.empty() && json.contains("step") && json.contains("ts")) {
    out.rounds = json.contains("rl") ? json["step"] : out.rounds;
    const double ts = json["ts"].get<double>();
    const double begin = ts - number_in(json, "step_s").value_or(0);
    out.first_ts = std::min(out.first_ts.value_or(begin), begin);
    out.last_ts = std::max(out.last_ts.value_or(ts), ts);
  }
}

void take_tape_line(const Json& json, SummaryFigures& out) {
  const std::string event = json.value("event", "");
  if (event == "round") {
    out.commits += 1;
  } else if (event == "metric" && json.contains("data") && json["data"].is_object()) {
    take_metric(json["data"], out);
  }
}

// Lines that are no JSON object (a torn last one) or have other types than expected are passed
// over: the summary reports, it does not judge.
template <class Take>
void each_line(const std::filesystem::path& path, Take take) {
  std::ifstream in(path);
  for (std::string line; std::getline(in, line);) {
    const Json json = try_parse_json(line);
    if (json.is_object()) {
      try {
        take(json);
      } catch (const Json::exception&) {
        continue;
      }
    }
  }
}

Json island_json(int seat, const SyncerStatus& status, const CoreView& view) {
  const auto known = std::ranges::find(status.seats, seat, &SeatStatus::seat);
  const SeatStatus found = known == status.seats.end() ? SeatStatus{} : *known;
  return {{"id", seat},
          {"tokens", or_null(found.tokens)},
          {"pushes", or_null(found.pushes)},
          {"bytes_pushed", or_null(found.bytes_pushed)},
          {"bytes_received", or_null(found.bytes_received)},
          {"restarts", view.islands[static_cast<std::size_t>(seat)].restarts}};
}

// Wall seconds between the ends of a run and its resumptions.
double seconds_at_rest(const std::filesystem::path& journal) {
  double out = 0;
  double last = 0;
  for (const JournalEntry& entry : read_journal(journal).value_or(std::vector<JournalEntry>{})) {
    if (entry.kind == "resumed" && last > 0) {
      out += entry.ts - last;
    }
    if (entry.kind != "controller") {  // that of the next controller stands before "resumed"
      last = entry.ts;
    }
  }
  return out;
}

void take_stored_best(const RunPaths& paths, SummaryFigures& out) {
  using enum artifact::BestVersion::Measure;
  const std::optional<artifact::BestVersion> best = best_of_run(paths);
  if (!best) {
    return;
  }
  out.best_step = or_null(best->step);
  if (best->loss) {
    out.best = *best->loss;
  } else if (best->measure == kHeldoutReward && out.best_round != out.best_step) {
    out.reward_best = best->score;  // Otherwise the metrics have it with the newest limit reward.
    out.best_round = out.best_step;
  }
}

StoredState final_state_of(const RunRecord& record, const CoreView& view) {
  return {.name = record.name,
          .state = view.state,
          .exit = view.exit,
          .error = view.error,
          .syncer = {.restarts = view.syncer_restarts},
          .stall = view.stall,
          .steps = view.steps};
}

}  // namespace

std::string summary_json(const RunPaths& paths, const RunRecord& record, const CoreView& view) {
  SummaryFigures figures;
  each_line(paths.tape(), [&](const Json& json) { take_tape_line(json, figures); });
  Json trainers = Json::array();
  Json most_rounds = figures.rounds;  // Of the tape, unless an island's own metrics are here.
  const int folders = paths.island_folders(record.seats());
  for (int seat = 0; seat < folders; ++seat) {
    figures.rounds = figures.repeated_rounds = nullptr;
    each_line(paths.metrics(seat), [&](const Json& json) { take_metric(json, figures); });
    if (figures.rounds.is_number()) {
      if (trainers.empty() || figures.rounds.get<double>() > most_rounds.get<double>()) {
        most_rounds = figures.rounds;
      }
      trainers.push_back(
          {{"id", seat}, {"rounds", figures.rounds}, {"repeated_rounds", figures.repeated_rounds}});
    }
  }
  const SyncerStatus status = read_syncer_status(paths.status_json()).value_or(SyncerStatus{});
  Json islands = Json::array();
  for (std::size_t seat = 0; seat < view.islands.size(); ++seat) {
    islands.push_back(island_json(static_cast<int>(seat), status, view));
  }
  take_stored_best(paths, figures);
  Json train_seconds;
  if (figures.first_ts && figures.last_ts) {
    train_seconds = *figures.last_ts - *figures.first_ts - seconds_at_rest(paths.journal());
  }
  // The tape repeats rounds that a restarted syncer did again; global_step counts each merge once.
  const std::int64_t commits = status.global_step.value_or(figures.commits);
  Json out = {{"schema", "yeto.summary/1"},
              {"name", record.name},
              {"run_id", record.run_id},
              {"heldout_loss_before", figures.eval["before"]},
              {"heldout_loss_after", figures.eval["after"]},
              {"heldout_loss_best", or_null(figures.best)},
              {"train_seconds", train_seconds},
              {"tokens", or_null(status.run_tokens)},
              {"commits", commits},
              {"islands", islands},
              {"prompt", nullptr},  // The summary may be published.
              {"sample_before", figures.sample["before"]},
              {"sample_after", figures.sample["after"]}};
  for (const std::string when : {"before", "after"}) {
    if (figures.metrics[when].is_object()) {
      out["heldout_metrics_" + when] = figures.metrics[when];
    }
  }
  if (record.run_spec().is_rl()) {
    out["rounds"] = most_rounds;
    out["trainers"] = trainers;
    out["heldout_reward_before"] = or_null(figures.reward_before);
    out["heldout_reward_after"] = or_null(figures.reward_after);
    out["heldout_reward_best"] = or_null(figures.reward_best);
    out["heldout_reward_best_round"] = figures.best_round;
    out["heldout_before"] = figures.heldout_before;
    out["heldout_after"] = figures.heldout_after;
  }
  out["exchange"] = exchange_name(record.run_spec().exchange);
  out["trained_step"] = or_null(view.steps.trained);
  out["delivered_step"] = or_null(view.steps.delivered);
  out["delivered_best"] = view.steps.is_best;
  out["best_step"] = figures.best_step;
  const RunFacts facts = read_facts(paths, record.seats(), status);
  out["verdict"] = or_null(facts.verdict);
  out["trained_target_share"] = or_null(facts.trained_share);
  out["problems"] = problems_json<Json>(assess_run(final_state_of(record, view), facts));
  return json_document(out);
}

}  // namespace yeto::fleet
