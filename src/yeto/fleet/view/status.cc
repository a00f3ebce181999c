// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/view/status.h"

#include <algorithm>
#include <cmath>
#include <fstream>

#include "yeto/artifact/best.h"
#include "yeto/artifact/usage.h"
#include "yeto/artifact/versions.h"
#include "yeto/base/clock.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/words.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/providers/process.h"
#include "yeto/fleet/rent/ledger.h"
#include "yeto/fleet/run/bucket_places.h"
#include "yeto/fleet/run/json_fields_impl.h"
#include "yeto/fleet/run/missing_rounds.h"
#include "yeto/fleet/run/observed.h"
#include "yeto/fleet/run/problems_json.h"
#include "yeto/fleet/spec/cost_limit.h"
#include "yeto/fleet/spec/run_settings.h"
#include "yeto/fleet/view/problems.h"

namespace yeto::fleet {
namespace {

bool is_present(const std::string& state) {
  return state == "RUNNING" || state == "NOTICED" || state == "SUSPECT";
}

// Of a process that the controller has started on this machine.
bool has_exited(const RunLook& look, const std::optional<Handle>& process) {
  return process && !look.far && !is_alive(*process) && !look.sign_of_life();
}

void fill_from_state(const RunLook& look, RunStatus& out) {
  const bool lost = out.phase == "CONTROL_LOST";
  out.dead = lost && !look.far;
  if (look.state) {
    const std::optional<Handle>& syncer = look.state->syncer.handle;
    out.dead = out.dead && (!syncer || has_exited(look, syncer));
    out.exit = look.state->exit;
    out.error = look.state->error;
    out.artifact = look.state->artifact;
    out.delivered_best = look.state->steps.is_best;
    if (look.state->steps.delivered || out.delivered_best) {
      out.delivered_step = look.state->steps.delivered;
      out.trained_step = look.state->steps.trained;
    }
    out.usd_h = look.state->usd_h;
    out.max_cost_usd = look.state->max_cost_usd.value_or(0);
    out.stop_at_usd = look.state->stop_at_usd.value_or(0);
    out.spent_usd =
        look.state->spent_usd +
        usd_of(look.state->usd_h, from_seconds(out.checked_at - look.state->updated_at));
    for (const StoredIsland& island : look.state->islands) {
      IslandStatus line;
      line.id = island.id;
      line.state = island.state;
      line.offer = island.offer;
      line.attempt = island.attempt >= 0 ? std::optional(island.attempt) : std::nullopt;
      line.failure = island.failure;
      line.queue = out.over ? "" : island.queue;
      if (island.offer.starts_with("slurm:") && out.spent_usd == 0) {
        out.usd_h = out.spent_usd = std::nullopt;  // What a cluster charges is unknown.
      }
      line.restarts = island.restarts;
      if (!out.over && has_exited(look, island.handle)) {
        line.state = "EXITED";
      } else if (island.handle) {
        line.pid = island.handle->pid;
        out.dead = false;
      }
      line.present = line.trains = !out.over && is_present(line.state);
      out.islands.push_back(line);
    }
  } else if (const auto state = read_state(look.paths);
             !state && state.error().code != ErrorCode::kNotFound) {
    out.state = "unknown";
    out.warnings.push_back(strf("{}: {}", state.error().where, state.error().what));
  }
}

// A machine logs its `yeto join --name` when it has enrolled.
std::string joined_name(const RunPaths& paths, int seat) {
  constexpr std::string_view kMark = " node: node name: ";
  int attempt = 0;
  for (std::error_code problem;
       std::filesystem::exists(paths.node_log(seat, attempt + 1, 0), problem);) {
    ++attempt;
  }
  std::string head(4096, '\n');
  std::ifstream(paths.node_log(seat, attempt, 0)).read(head.data(), std::ssize(head));
  const std::size_t at = head.find(kMark);
  return at == head.npos ? "" : split(head.substr(at + kMark.size()), '\n').front();
}

void fill_from_record(const RunRecord& record, RunStatus& out) {
  const RunSpec spec = record.run_spec();
  out.age_s = std::max(0.0, out.checked_at - record.created_at);
  // Before the controller wrote a state, and after a `down` that found none, the slots are known
  // all the same.
  for (int seat = 0; seat < record.seats(); ++seat) {
    const auto index = static_cast<std::size_t>(seat);
    const bool slot = index < record.islands.size();
    if (index == out.islands.size()) {
      out.islands.emplace_back().id = seat;
      out.islands.back().state = slot ? "PLANNED" : "OPEN";
    }
    out.islands[index].name =
        slot ? record.islands[index].option("name") : joined_name(out.paths, seat);
    out.islands[index].role = record.spec(seat).role_name();
  }
  out.exchange = spec.exchange;
  if (out.phase == run_phase_name(RunPhase::kKept) && out.usd_h > 0) {
    Nanos since = 0;
    const Ledger ledger(read_journal(out.paths.journal()).value_or(std::vector<JournalEntry>()));
    for (const Rental& rental : ledger.rentals()) {
      since = std::max(since, rental.kept.value_or(0));
      if (rental.kept && parse_fleet(rental.offer).fleet.slots.at(0).is_rented()) {
        out.keep_unused_s = seconds(spec.timeouts.orphan);
      }
    }
    out.kept_usd = since > 0 ? usd_of(*out.usd_h, from_seconds(out.checked_at) - since) : 0;
  }
  out.max_cost_usd = std::max(out.max_cost_usd, spec.limits.usd.value_or(0));
  if (out.max_cost_usd > 0 && out.stop_at_usd == 0) {  // The controller has not reported it.
    out.stop_at_usd = stop_at_usd(out.max_cost_usd, {out.usd_h.value_or(0)});
  }
  out.counts_images = spec.is_diffusion();
  for (const std::string& name : split(spec.job.kind.headline, ' ')) {
    out.headline.try_emplace(name);
  }
  out.headline.erase("loss");
  if (spec.is_rl()) {
    out.rl = read_rl_status(out.paths, out.over || out.dead, record.trainer_seats());
  }
}

// Of an island of `yeto join`. The syncer knows its learner, and the relay knows its machine.
std::string joined_state(const std::string& at_relay, const std::string& at_syncer, bool is_over) {
  if (is_over) {
    return at_relay == "FAILED" || at_relay == "LOST" ? at_relay : "LEFT";
  }
  if (at_syncer == "live" || at_syncer == "joining" || at_syncer == "stalled") {
    return at_syncer == "live" ? "RUNNING" : at_syncer == "joining" ? "JOINING" : "STALLED";
  }
  if (at_syncer == "done" || (at_relay == "OPEN" && at_syncer == "left")) {
    return "LEFT";
  }
  return at_relay == "OPEN" || (at_relay == "SETUP" && at_syncer == "suspended") ? "LOST"
                                                                                 : at_relay;
}

void fill_joined(const RunLook& look, const std::optional<SyncerStatus>& syncer, RunStatus& out) {
  const auto machines = look.state ? look.state->joined : std::vector<StoredIsland>();
  const auto seats = syncer ? syncer->seats : std::vector<SeatStatus>();
  for (IslandStatus& line : out.islands) {
    const auto machine = std::ranges::find(machines, line.id, &StoredIsland::id);
    const auto seat = std::ranges::find(seats, line.id, &SeatStatus::seat);
    if (line.state != "OPEN" || (machine == machines.end() && seat == seats.end())) {
      continue;
    }
    line.state = joined_state(machine == machines.end() ? "OPEN" : machine->state,
                              seat == seats.end() ? "" : seat->state, out.over);
    line.present = line.state == "RUNNING";
    if (machine != machines.end()) {
      line.attempt = machine->attempt;
      line.restarts = machine->restarts;
      line.failure = line.state == machine->state ? machine->failure : "";
    }
  }
}

void fill_from_syncer(const std::optional<SyncerStatus>& status, RunStatus& out) {
  if (!status) {
    return;
  }
  out.global_step = status->global_step;
  out.total_steps = status->total_steps;
  out.initial_upload = status->initial_upload;
  out.checkpoint_step = trains_alone(out.exchange) ? status->durable_step : std::nullopt;
  out.gradients = status->gradients;
  const double stale_s = std::max(0.0, out.checked_at - status->updated_at);
  for (const SeatStatus& seat : status->seats) {
    for (IslandStatus& line : out.islands) {
      if (line.id != seat.seat) {
        continue;
      }
      line.tokens = seat.tokens;
      line.participation = trains_alone(out.exchange) ? std::nullopt : seat.participation;
      line.interval_steps = seat.interval_steps;
      line.trains = line.present && seat.state == "live" && !seat.at_limit;
      line.stalled = line.present && seat.state == "stalled";
      line.slow = line.trains ? seat.slow : "";
      if (line.state == "RUNNING" && out.phase == "CONTROL_LOST" &&
          (seat.state == "lost" || seat.state == "suspended")) {
        line.state = "SUSPECT";  // There is no controller to say so.
      }
      // Of a process that has ended or has not joined, the syncer only knows what was before.
      if (line.present) {
        line.tokens = seat.tokens_now ? seat.tokens_now : seat.tokens;
        line.version_lag = trains_alone(out.exchange) ? std::nullopt : seat.version_lag;
      }
      if (line.present && seat.heartbeat_age_s) {
        line.heartbeat_age_s = *seat.heartbeat_age_s + stale_s;
      }
    }
  }
}

// Without news from the syncer, nobody knows whether an island trains.
void forget_old_news(const RunLook& look, const std::optional<SyncerStatus>& syncer,
                     RunStatus& out) {
  const bool lost = out.phase == "CONTROL_LOST";
  const bool unknown = end_on_head(look) || (syncer && syncer_silence_s(look, *syncer)) ||
                       (lost && (look.far || out.dead ||
                                 (look.state && has_exited(look, look.state->syncer.handle))));
  for (IslandStatus& line : out.islands) {
    if (unknown && line.present) {
      line.state = "UNKNOWN";
      line.present = line.stalled = false;
      line.version_lag.reset();
    }
    line.trains = line.trains && line.present && line.state != "SUSPECT";
    line.slow = line.trains ? line.slow : "";
  }
}

// The metrics of a head node are as old as the last news from it, and a control store lags more.
bool has_stale_speed(const RunLook& look, const IslandMetrics& metrics, double now) {
  const double known_at = look.far ? last_heard(look.paths) - kLeaseLapseS : now;
  return (look.state && !look.state->stall.empty()) ||
         (metrics.logged_at && metrics.interval_s &&
          is_stale(known_at - *metrics.logged_at, *metrics.interval_s));
}

// Loss: mean over the islands' newest steps, weighted by their targets. Rate: sum of the islands
// that train. Progress and time left: of the running island that is furthest behind.
void fill_from_metrics(const RunLook& look, RunStatus& out) {
  double weighted = 0;
  double weight = 0;
  std::optional<double> furthest;
  for (IslandStatus& line : out.islands) {
    const IslandMetrics metrics = read_last_metrics(look.paths.metrics(line.id));
    line.trains = line.trains && !has_stale_speed(look, metrics, out.checked_at);
    if (metrics.logged_at && !out.over) {
      const double age = std::max(0.0, out.checked_at - *metrics.logged_at);
      out.last_step_age_s = std::min(age, out.last_step_age_s.value_or(age));
    }
    if (metrics.loss) {
      const double targets = metrics.targets ? static_cast<double>(*metrics.targets) : 1.0;
      weighted += *metrics.loss * targets;
      weight += targets;
    }
    furthest = std::max(furthest, metrics.progress);
    if (metrics.progress && line.present) {
      out.progress = std::min(out.progress.value_or(1), *metrics.progress);
      out.eta_s = std::max(out.eta_s, line.trains ? metrics.eta_s : std::nullopt);
    }
    if (metrics.images_per_s && line.trains) {
      out.images_per_s = out.images_per_s.value_or(0) + *metrics.images_per_s;
    }
    if (metrics.tokens_per_s && line.trains) {
      line.tokens_per_s = metrics.tokens_per_s;
      out.tokens_per_s = out.tokens_per_s.value_or(0) + *metrics.tokens_per_s;
    }
  }
  if (weight > 0) {
    out.loss = weighted / weight;
  }
  if (out.state == "SUCCEEDED" && out.facts.early_end.empty()) {
    out.progress = 1;
  } else if (!out.progress || out.gradients) {  // There an island without a quota logs nothing.
    out.progress = furthest;
  }
  if (out.phase == "CONTROL_LOST") {
    out.eta_s.reset();
  }
}

Json scores_json(const std::vector<RlScore>& scores) {
  Json out = Json::object();
  for (const RlScore& one : scores) {
    YETO_PUT_FIELDS(out[one.name], one, reward, pass_at_k, responses, prompts, failed);
    out[one.name]["functions"] = scores_json(one.functions);
  }
  return out;
}

Json with_breakdown(const RlBreakdown& it, Json out) {
  YETO_PUT_FIELDS(out, it, responses, failed, truncated, dropped, forked, warnings);
  out["functions"] = scores_json(it.functions);
  out["sources"] = scores_json(it.sources);
  out["reward_interval"] = it.reward_interval.empty() ? Json() : Json(it.reward_interval);
  if (it.teacher_kl) {
    out["teacher_kl"] = *it.teacher_kl;
  }
  return out;
}

Json evaluation_json(const std::optional<RlEvaluation>& score) {
  if (!score) {
    return {};
  }
  Json out;
  YETO_PUT_FIELDS(out, *score, version, reward, pass_at_k, k, pass_function);
  return with_breakdown(score->breakdown, std::move(out));
}

Json rl_json(const RlStatus& rl) {
  Json out;
  YETO_PUT_FIELDS(out, rl, round, rounds, reward, response_len, policy_lag, clip_fraction,
                  buffer_groups, waiting_for, ledger, repeated_rounds);
  out["heldout_before"] = evaluation_json(rl.before);
  out["heldout_latest"] = evaluation_json(rl.latest);
  out["heldout_reward_best"] = or_null(rl.best_reward);
  out["episodes"] = rl.episodes.empty() ? Json() : Json(rl.episodes);
  out["refusals"] = rl.refusals.empty() ? Json() : Json(rl.refusals);
  if (Json& split = out["split"]; rl.split) {
    YETO_PUT_FIELDS(split, *rl.split, trainer_ranks, engines, state);
  }
  out["workers"] = Json::array();
  for (const RlWorker& worker : rl.workers) {
    Json& one = out["workers"].emplace_back();
    YETO_PUT_FIELDS(one, worker, name, alive, version, waiting_for, note);
  }
  out["trainers"] = Json::array();
  for (const RlStatus& trainer : rl.trainers) {
    out["trainers"].push_back(rl_json(trainer));
  }
  return with_breakdown(rl.breakdown, std::move(out));
}

Json value_json(const std::optional<Measurement>& score) {
  return score ? Json(score->value) : Json();
}

// That is so in RL of a diffusion model.
bool is_loss_negative_reward(const RunStatus& run) {
  return run.counts_images && run.heldout.metric == "reward";
}

// A line for the held-out loss and for each held-out metric, and one for the metrics of training.
std::string metrics_text(const RunStatus& run) {
  const RunFacts& facts = run.facts;
  const ScoreChange& loss = facts.heldout_loss;
  const char* const when = !loss.is_final       ? "at the last evaluation"
                           : run.delivered_best ? "at the last step, which was not delivered"
                                                : "after training";
  const auto line = [&](std::string_view name, std::optional<double> before,
                        std::optional<double> latest) {
    std::string scores = before ? strf(", {:.4f} before training", *before) : "";
    if (latest) {
      scores += strf(", {:.4f} {}", *latest, when);
    }
    return scores.empty() ? "" : strf("  held-out {}{}\n", name, scores.substr(1));
  };
  const auto value = [](const auto& one) { return one ? std::optional(one->value) : std::nullopt; };
  std::string training;
  std::string out =
      is_loss_negative_reward(run) ? "" : line("loss", value(loss.before), value(loss.latest));
  for (const auto& [name, _] : loss.latest ? facts.heldout_latest : facts.heldout_before) {
    out += line(name, mean_of(facts.heldout_before, name), mean_of(facts.heldout_latest, name));
  }
  for (const auto& [name, mean] : facts.recent_metrics) {
    training += strf(", {} {:.4f}", name, mean);
  }
  return training.empty()
             ? out
             : strf("{}  training{} (means of the last steps)\n", out, training.substr(1));
}

std::string best_version_text(const RunStatus& run) {
  if (run.delivered_best) {
    const auto score = run.heldout.is_of_result ? run.heldout.score() : std::nullopt;
    return strf("  {}{}\n",
                artifact::best_result_text(run.delivered_step, run.trained_step.value_or(0)),
                score ? strf(", with a held-out {} of {:.4f}", run.heldout.metric, *score) : "");
  }
  std::string found;
  if (run.rl) {
    const std::optional<artifact::BestVersion> best = artifact::find_best(run.paths.root);
    if (best && (best->round != run.rl->round || run.artifact.empty())) {
      const bool heldout = best->measure == artifact::BestVersion::Measure::kHeldoutReward;
      found = strf("the version after round {} has the highest {} reward ({:.3f})",
                   best->round.value_or(0), heldout ? "held-out" : "training", best->score);
    }
  } else if (const auto better = read_better_version(run.paths.artifacts() / "summary.json")) {
    found = is_loss_negative_reward(run)
                ? strf("an earlier version has a higher held-out reward ({:.4f}, not {:.4f})",
                       -better->best, -better->delivered)
                : strf("an earlier version has a lower validation loss ({:.4f}, not {:.4f})",
                       better->best, better->delivered);
  }
  return found.empty() || run.facts.is_best_worse
             ? ""
             : strf("  {}; to save it:\n  yeto export {} --version best --out DIR\n", found,
                    run.name);
}

std::string kept_text(const RunStatus& run) {
  if (!run.kept_usd || run.keep_unused_s == 0) {
    return "";
  }
  return strf(
      "  the kept machines cost ${1:.2f} per hour, ${2:.2f} so far; they end after {3} without "
      "use\n"
      "  use them: yeto ssh {0}, or yeto launch --gpu kept:{0}; end them: yeto down {0}\n",
      run.name, run.usd_h.value_or(0), *run.kept_usd, human_seconds(run.keep_unused_s));
}

std::string gradients_text(const GradientSteps& it) {
  if (!it.batch || !it.stale_share || !it.step_s || !it.round_trip_s) {
    return "";
  }
  std::string out = strf(
      "  gradient exchange: global batch {}, {:.0f} % stale, step {:.2f} s, round trip {:.2f} s\n",
      *it.batch, 100 * *it.stale_share, *it.step_s, *it.round_trip_s);
  if (it.limited_by == "batch") {
    out += "  islands wait, because the global batch is too small to keep them all busy\n";
  } else if (it.limited_by == "round_trip") {
    out += "  islands wait, because the round trip is slow and at most half a batch may be stale\n";
  }
  return out;
}

Json run_json(const RunStatus& run) {
  Json islands = Json::array();
  for (const IslandStatus& island : run.islands) {
    Json& one = islands.emplace_back();
    YETO_PUT_FIELDS(one, island, id, state, name, attempt, offer, pid, version_lag, participation,
                    tokens, heartbeat_age_s, slow, restarts, failure, queue, tokens_per_s,
                    interval_steps);
    if (run.rl) {
      one["role"] = island.role;
    }
  }
  std::vector<std::string> warnings = run.warnings;
  for (const RunProblem& problem : run.problems) {
    if (!run.over && run.state != "unknown") {  // For programs that know only "warnings".
      warnings.push_back(problem.message);
    }
  }
  Json out = {{"schema", "yeto.status/1"}};
  YETO_PUT_FIELDS(out, run, name, run_id, state, phase, exit, global_step, total_steps, loss,
                  tokens_per_s);
  out["usd_per_h"] = or_null(run.usd_h);
  out["spent_usd"] = or_null(run.spent_usd);
  if (run.kept_usd) {
    out["kept_usd"] = *run.kept_usd;
  }
  out["checked_at"] = utc_text(run.checked_at);
  out["age_s"] = or_null(run.age_s);
  out["islands"] = islands;
  out["warnings"] = warnings;
  YETO_PUT_FIELDS(out, run, progress, eta_s, error, artifact, trained_step, delivered_step,
                  delivered_best);
  out["problems"] = problems_json<Json>(run.problems);
  out["last_step_age_s"] = or_null(run.last_step_age_s);
  out["heldout_loss_before"] = value_json(run.facts.heldout_loss.before);
  out["heldout_loss_latest"] = value_json(run.facts.heldout_loss.latest);
  out["heldout_metric"] = or_null(run.heldout.metric);
  out["heldout_score"] = or_null(run.heldout.score());
  out["verdict"] = or_null(run.facts.verdict);
  out["finished_early"] = run.finished_early;
  if (const RunFacts& facts = run.facts; !facts.metrics.empty() || !facts.heldout_before.empty()) {
    out["metrics"] = facts.metrics;
    out["recent_metrics"] = facts.recent_metrics;
    out["heldout_metrics_before"] = facts.heldout_before;
    out["heldout_metrics_latest"] = facts.heldout_latest;
    for (const auto& [name, value] : run.headline) {
      out["headline"][name] = or_null(value);
    }
  }
  if (trains_alone(run.exchange)) {
    out["checkpoint_step"] = or_null(run.checkpoint_step);
  }
  if (run.facts.link_exchange) {
    out["link_check"] = {{"exchange", exchange_name(*run.facts.link_exchange)},
                         {"reason", run.facts.link_reason}};
  }
  if (run.counts_images) {
    out["images_per_s"] = or_null(run.images_per_s);
  }
  if (run.gradients) {
    YETO_PUT_FIELDS(out["gradients"], *run.gradients, batch, stale_share, step_s, round_trip_s,
                    limited_by);
  }
  if (run.rl) {
    out["rl"] = rl_json(*run.rl);
  }
  return out;
}

// The real interval of the islands that take part in rounds.
std::string interval_text(const RunStatus& run) {
  std::vector<long> steps;
  for (const IslandStatus& island : run.islands) {
    if (island.trains && island.slow.empty() && island.interval_steps) {
      steps.push_back(std::lround(*island.interval_steps));
    }
  }
  if (steps.empty() || run.rl) {
    return "";
  }
  const auto [least, most] = std::ranges::minmax(steps);
  return strf("  the weights are merged every {} steps\n",
              least == most ? strf("{}", least) : strf("{} to {}", least, most));
}

}  // namespace

RunStatus read_status(const RunPaths& paths) { return status_of(glance_at(paths)); }

RunStatus status_of(const RunLook& look) {
  const RunPaths& paths = look.paths;
  RunStatus out;
  out.checked_at = wall_now();
  out.name = look.name;
  out.run_id = look.run_id;
  out.state = look.state_text();
  out.phase = look.phase_text();
  out.over = look.is_over();
  out.paths = paths;
  fill_from_state(look, out);
  const Result<RunRecord> record = read_run_record(paths);
  if (record) {
    fill_from_record(*record, out);
  } else {
    out.warnings.push_back(strf("{}: {}", record.error().where, record.error().what));
  }
  std::optional<SyncerStatus> syncer;
  if (Result<SyncerStatus> read = read_syncer_status(paths.status_json())) {
    syncer = std::move(*read);
  }
  fill_joined(look, syncer, out);
  fill_from_syncer(syncer, out);
  if (syncer && !syncer->copy_error.empty() && record && bucket_places_of(*record)) {
    out.checkpoint_step = syncer->copied_step;  // The syncer's own folder has no values.
  }
  forget_old_news(look, syncer, out);
  out.facts =
      read_facts(paths, static_cast<int>(out.islands.size()), syncer.value_or(SyncerStatus{}));
  out.finished_early = out.state == "STOPPED" && out.exit == 0 && out.facts.stopped_early;
  out.heldout = read_heldout(out, record ? best_metric_of(*record) : "");
  fill_from_metrics(look, out);
  out.problems = find_problems(look, syncer, out);
  if (look.state) {
    add_assessment(*look.state, out);
  }
  if (end_on_head(look) && out.phase != "CONTROL_LOST") {
    out.phase = run_phase_name(RunPhase::kDelivering);
  } else if (out.phase == "TRAINING" && std::ranges::any_of(out.problems, &RunProblem::degrades)) {
    out.phase = run_phase_name(RunPhase::kDegraded);
  }
  for (auto& [name, value] : out.headline) {
    const NamedMetrics& shown = out.facts.heldout_loss.before || out.facts.heldout_loss.latest
                                    ? out.facts.heldout_latest
                                    : out.facts.recent_metrics;
    value = out.rl ? out.rl->reward : mean_of(shown, name);
  }
  if (out.rl) {
    out.global_step = out.rl->round;
    out.total_steps = out.rl->rounds;
    const MissingRounds missing =
        record && out.over ? read_missing_rounds(paths, *record) : MissingRounds{};
    if (!missing.behind.empty()) {
      out.progress = missing.trained_share;
    }
    const bool differ = out.over ? !missing.behind.empty() : out.rl->trainers.size() > 1;
    if (differ && out.progress && out.total_steps) {  // The step follows the progress.
      const std::int64_t round =
          std::llround(*out.progress * static_cast<double>(*out.total_steps));
      out.global_step = std::min(out.global_step, {round});
    }
  }
  return out;
}

std::string result_text(const RunStatus& run) {
  std::string out;
  if (run.last_step_age_s) {
    out += strf("  last step logged {} ago\n", human_seconds(*run.last_step_age_s));
  }
  if (!run.initial_upload.empty() && !run.over) {
    out += strf("  {}\n", run.initial_upload);
  }
  if (run.checkpoint_step > 0 && !run.over) {
    out += strf("  the checkpoint is at step {}\n", *run.checkpoint_step);
  }
  if (run.facts.link_exchange) {
    out += strf("  --exchange auto -> {}: {}\n", exchange_name(*run.facts.link_exchange),
                run.facts.link_reason);
  }
  out += run.gradients ? gradients_text(*run.gradients) : "";
  out += interval_text(run);
  out += run.delivered_best ? best_version_text(run) : "";
  out += metrics_text(run);
  if (run.facts.stopped_early) {
    out += strf("  finished early: the held-out {} no longer improved\n", run.heldout.metric);
  }
  out +=
      run.facts.verdict.empty() ? "" : strf("  verdict against the start: {}\n", run.facts.verdict);
  out += run.exit ? strf("  exit {}\n", *run.exit) : "";
  // The problem ended_early names the limit.
  if (!run.error.empty() && run.exit != kExitLimit &&
      run.exit != error_exit_code(ErrorCode::kIncomplete)) {
    out += strf("  error: {}\n", run.error);
  }
  out += run.artifact.empty() ? "" : strf("  artifact: {}\n", run.artifact);
  if (!run.artifact.empty() && !run.counts_images && run.facts.stepped != false) {
    out +=
        strf("  try it: yeto chat {0}, yeto serve {0}, or yeto eval {0} --data FILE\n", run.name);
    // The run's folder has a copy of a result that was uploaded.
    std::error_code ignored;
    const bool is_local = std::filesystem::is_directory(run.artifact, ignored);
    out += artifact::serving_lines(is_local ? run.artifact : run.paths.artifacts().string(),
                                   run.name + "-merged");
  }
  return out + (run.delivered_best ? "" : best_version_text(run)) + kept_text(run);
}

std::string status_json(const RunStatus& run) { return json_document(run_json(run)); }

std::string status_json(const std::vector<RunStatus>& runs) {
  Json out = Json::array();
  for (const RunStatus& run : runs) {
    out.push_back(run_json(run));
  }
  return json_document(out);
}

}  // namespace yeto::fleet
