// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/view/rl_status.h"

#include <algorithm>
#include <fstream>

#include "yeto/base/files.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/json_text.h"
#include "yeto/base/words.h"
#include "yeto/fleet/view/line_reader.h"
#include "yeto/fleet/view/table.h"

namespace yeto::fleet {
namespace {

constexpr std::size_t kRlLinesMax = 4096;  // Read from each end of the metrics.

std::optional<std::int64_t> count_in(const Json& json, const char* key) {
  return whole_number<std::int64_t>(member(json, key));
}

// The newest or oldest object whose line contains `mark`, or null. Other lines are not parsed.
template <class Lines>
Json first_marked(Lines begin, Lines end, std::string_view mark) {
  for (; begin != end; ++begin) {
    if (begin->find(mark) != std::string::npos) {
      if (Json json = try_parse_json(*begin); json.is_object()) {
        return json;
      }
    }
  }
  return {};
}

std::vector<RlScore> scores_of(const Json& by_name) {
  std::vector<RlScore> out;
  for (const auto& item : by_name.items()) {
    const Json& one = item.value();
    out.push_back({item.key(), number_in(one, "reward"), number_in(one, "pass_at_k"),
                   count_in(one, "responses"), count_in(one, "prompts"), count_in(one, "failed"),
                   scores_of(member(one, "functions"))});
  }
  return out;
}

RlBreakdown breakdown_of(const Json& json, const char* failed) {
  RlBreakdown out{count_in(json, "responses"),        count_in(json, failed),
                  number_in(json, "truncated"),       number_in(json, "dropped"),
                  number_in(json, "forked"),          scores_of(member(json, "functions")),
                  scores_of(member(json, "sources")), {}};
  out.teacher_kl = number_in(member(json, "components"), "teacher/kl");
  out.undrawn_prompts = count_in(json, "undrawn_prompts");
  if (const Json& ends = member(json, "reward_interval");
      ends.is_array() && ends.size() == 2 && ends[0].is_number() && ends[1].is_number()) {
    ends.get_to(out.reward_interval);
  }
  for (const Json& warning : member(json, "warnings")) {
    if (warning.is_string()) {
      out.warnings.push_back(warning.get<std::string>());
    }
  }
  return out;
}

std::optional<RlEvaluation> evaluation_of(const Json& json) {
  if (text_in(json, "event") != "rl_eval") {
    return std::nullopt;
  }
  return RlEvaluation{count_in(json, "version"),   count_in(json, "k"),
                      number_in(json, "reward"),   number_in(json, "pass_at_k"),
                      number_in(json, "ts"),       text_in(json, "pass_function"),
                      breakdown_of(json, "failed")};
}

std::optional<RlEvaluation> evaluation_before(const std::filesystem::path& metrics) {
  std::ifstream in(metrics);
  std::string line;
  for (std::size_t i = 0; i < kRlLinesMax && std::getline(in, line); ++i) {
    if (line.find(R"("rl_eval")") != std::string::npos) {
      const auto json = try_parse_json(line);
      return text_in(json, "when") == "before" ? evaluation_of(json) : std::nullopt;
    }
  }
  return std::nullopt;
}

std::map<std::string, std::int64_t> rl_counts(const Json& by_name) {
  std::map<std::string, std::int64_t> counts;
  for (const auto& item : by_name.items()) {
    if (const auto count = whole_number<std::int64_t>(item.value())) {
      counts[item.key()] = *count;
    }
  }
  return counts;
}

void take_rl_state(const Json& state, bool over, RlStatus& out) {
  out.rounds = count_in(state, "rounds");
  out.repeated_rounds = count_in(state, "repeated_rounds");
  out.ledger = rl_counts(member(state, "ledger"));
  out.episodes = rl_counts(member(state, "episodes"));
  out.refusals = rl_counts(member(state, "refusals"));
  if (const Json& split = member(state, "split"); split.is_object()) {
    out.split = RlSplit{count_in(split, "trainer_ranks"), count_in(split, "engines"),
                        text_in(split, "state")};
  }
  if (over) {
    return;
  }
  out.waiting_for = text_in(state, "waiting_for");
  for (const Json& worker : member(state, "workers")) {
    out.workers.push_back({text_in(worker, "name"), text_in(worker, "waiting_for"),
                           text_in(worker, "note"), member(worker, "alive") == true,
                           count_in(worker, "version")});
  }
}

std::string rl_figure(const std::optional<double>& value, int digits) {
  return value ? strf("{:.{}f}", *value, digits) : "-";
}
std::string rl_figure(const std::optional<std::int64_t>& value) {
  return value ? strf("{}", *value) : "-";
}

std::string scored_text(const std::optional<std::int64_t>& scored,
                        const std::optional<std::int64_t>& failed) {
  const std::int64_t others = failed.value_or(0);
  return scored && others > 0 ? strf("{} of {:.0f}", *scored,
                                     static_cast<double>(*scored) + static_cast<double>(others))
                              : rl_figure(scored);
}

std::string evaluation_text(const RlEvaluation& score, const std::string& when) {
  const RlBreakdown& parts = score.breakdown;
  if (parts.teacher_kl && !score.pass_at_k) {
    return strf("{} {} (minus the KL to the teacher)", rl_figure(score.reward, 3), when);
  }
  return strf("{} {} (pass@{} {}{}{})", rl_figure(score.reward, 3), when, rl_figure(score.k),
              rl_figure(score.pass_at_k, 3),
              parts.functions.size() > 1 ? " by " + score.pass_function : "",
              parts.failed > 0 ? strf("; {} responses dropped", rl_figure(parts.failed)) : "");
}

std::string heldout_text(const RlStatus& status) {
  std::string out = status.before ? evaluation_text(*status.before, "before training") : "";
  if (status.latest && (!status.before || status.latest->version != status.before->version)) {
    out += (out.empty() ? "" : ", ") +
           evaluation_text(*status.latest, "after round " + rl_figure(status.latest->version));
  }
  return status.best_reward ? strf("{}, best {:.3f}", out, *status.best_reward) : out;
}

std::string split_text(const RlSplit& split) {
  const char* note = split.state == "moving" ? "; a move is under way"
                     : split.state == "off"  ? "; --rl-elastic is off after a failed move"
                                             : "";
  return strf("trainer ranks {}, engines {}{}", rl_figure(split.trainer_ranks),
              rl_figure(split.engines), note);
}

std::string worker_text(const RlWorker& worker) {
  const std::string doing = !worker.alive                ? "is not responding"
                            : worker.waiting_for.empty() ? "is generating"
                                                         : "is waiting for " + worker.waiting_for;
  return strf("{} (policy version {}){}{}", doing, rl_figure(worker.version),
              worker.note.empty() ? "" : "; ", worker.note);
}

RlStatus read_trainer(const std::filesystem::path& metrics, bool over) {
  const std::vector<std::string> lines = split(last_lines(metrics, kRlLinesMax), '\n');
  const auto newest = [&](std::string_view mark) {
    return first_marked(lines.rbegin(), lines.rend(), mark);
  };
  const Json step = newest(R"("rl":)");
  const Json state = newest(R"("rl_state")");
  const Json& figures = member(step, "rl");
  RlStatus out;
  // After a restart from a snapshot, the newer of the two lines has the lower round.
  const bool state_is_newer = !state.is_null() && number_in(state, "ts") >= number_in(step, "ts");
  out.round = state_is_newer ? count_in(state, "round") : count_in(step, "step");
  out.buffer_groups = count_in(state_is_newer ? state : figures, "buffer_groups");
  out.reward = number_in(figures, "reward");
  out.response_len = number_in(figures, "response_len");
  out.policy_lag = number_in(figures, "policy_lag");
  out.clip_fraction = number_in(figures, "clip_fraction");
  out.breakdown = breakdown_of(figures, "failed_episodes");
  out.before = evaluation_before(metrics);
  const Json evaluation = newest(R"("rl_eval")");
  out.latest = evaluation_of(evaluation);
  if (const auto before = number_in(member(evaluation, "rescaled"), "before");
      before && out.before) {
    out.before->reward = before;
    out.before->breakdown.reward_interval.clear();
  }
  take_rl_state(state, over, out);
  return out;
}

RlStatus combined(std::vector<RlStatus> trainers) {
  RlStatus out = *std::ranges::max_element(trainers, {}, &RlStatus::round);
  out.ledger.clear();
  out.episodes.clear();
  out.refusals.clear();
  out.workers.clear();
  out.buffer_groups = out.repeated_rounds = std::nullopt;
  const auto add = [](std::optional<std::int64_t>& sum, const std::optional<std::int64_t>& more) {
    sum = more ? sum.value_or(0) + *more : sum;
  };
  for (const RlStatus& one : trainers) {
    for (const auto& [fate, count] : one.ledger) {
      out.ledger[fate] += count;
    }
    for (const auto& [outcome, count] : one.episodes) {
      out.episodes[outcome] += count;
    }
    for (const auto& [cause, count] : one.refusals) {
      out.refusals[cause] += count;
    }
    out.workers.insert(out.workers.end(), one.workers.begin(), one.workers.end());
    add(out.buffer_groups, one.buffer_groups);
    add(out.repeated_rounds, one.repeated_rounds);
    out.before = out.before ? out.before : one.before;
    if (one.latest && (!out.latest || one.latest->at > out.latest->at)) {
      out.latest = one.latest;
    }
  }
  out.trainers = std::move(trainers);
  return out;
}

void add_score_rows(const std::vector<RlScore>& scores, const std::string& indent,
                    const std::optional<std::int64_t>& k, Table& rows) {
  if (scores.size() < 2) {
    return;  // The row above says the same.
  }
  for (const RlScore& one : scores) {
    const std::string passes = k ? strf(", pass@{} {} over {} prompts", *k,
                                        rl_figure(one.pass_at_k, 3), rl_figure(one.prompts))
                                 : "";
    rows.push_back({indent + one.name, strf("{} over {} responses{}", rl_figure(one.reward, 3),
                                            scored_text(one.responses, one.failed), passes)});
    add_score_rows(one.functions, indent + "  ", k, rows);
  }
}

// `k` is given for an evaluation.
void add_breakdown_rows(const RlBreakdown& it, const std::optional<std::int64_t>& k, Table& rows) {
  const auto percent = [](const std::optional<double>& share) {
    return share ? strf("{:.0f}%", 100 * *share) : "-";
  };
  if (it.responses) {
    rows.push_back({"  responses", strf("{} scored; {} truncated, {} dropped, {} forked",
                                        scored_text(it.responses, it.failed), percent(it.truncated),
                                        percent(it.dropped), percent(it.forked))});
  }
  if (it.undrawn_prompts > 0) {
    rows.push_back(
        {"  not drawn", rl_figure(it.undrawn_prompts) +
                            " prompts whose rewards were all equal; their scores are estimated"});
  }
  if (!it.reward_interval.empty()) {
    rows.push_back(
        {"  95% interval", strf("{:.3f} to {:.3f}", it.reward_interval[0], it.reward_interval[1])});
  }
  if (it.teacher_kl) {
    rows.push_back({"  teacher KL", rl_figure(it.teacher_kl, 3) + " nats per token"});
  }
  add_score_rows(it.functions, "  ", k, rows);
  add_score_rows(it.sources, "  ", k, rows);
}

void add_heldout_rows(const RlStatus& status, Table& rows) {
  if (const std::string text = heldout_text(status); !text.empty()) {
    rows.push_back({"held-out reward", text});
  }
  if (const auto& newest = status.latest ? status.latest : status.before) {
    add_breakdown_rows(newest->breakdown, newest->k, rows);
  }
}

void add_trainer_rows(const RlStatus& status, bool with_heldout, Table& rows) {
  rows.push_back(
      {strf("round {}/{}", rl_figure(status.round), rl_figure(status.rounds)),
       strf("reward {}, response length {} tokens, policy lag {}", rl_figure(status.reward, 3),
            rl_figure(status.response_len, 1), rl_figure(status.policy_lag, 1))});
  add_breakdown_rows(status.breakdown, std::nullopt, rows);
  if (status.clip_fraction) {
    rows.push_back({"masked", strf("{:.1f} % of the tokens were outside the clip range",
                                   100 * *status.clip_fraction)});
  }
  if (with_heldout) {
    add_heldout_rows(status, rows);
  }
  if (status.repeated_rounds > 0) {
    rows.push_back({"repeated", rl_figure(status.repeated_rounds) +
                                    " rounds that the syncer already had were trained again"});
  }
  std::string buffer = rl_figure(status.buffer_groups) + " groups ready";
  for (const char* fate : {"trained", "filtered", "stale", "duplicate", "failed", "invalid"}) {
    if (const auto found = status.ledger.find(fate);
        found != status.ledger.end() && found->second > 0) {
      buffer += strf(", {} {}", found->second, fate);
    }
  }
  rows.push_back({"buffer", buffer});
  if (auto counts = status.episodes; !counts.empty()) {
    rows.push_back(
        {"episodes", strf("{} finished, {} at a limit, {} abandoned, {} lost", counts["finished"],
                          counts["limit"], counts["abandoned"], counts["lost"])});
  }
  for (const auto& [cause, count] : status.refusals) {
    rows.push_back({"refused requests", strf("{} {}", count, cause)});
  }
  if (status.split) {
    rows.push_back({"split", split_text(*status.split)});
  }
  if (!status.waiting_for.empty()) {
    rows.push_back({"trainer", "is waiting for " + status.waiting_for});
  }
  for (const RlWorker& worker : status.workers) {
    rows.push_back({worker.name, worker_text(worker)});
  }
}

}  // namespace

RlStatus read_rl_status(const RunPaths& paths, bool over, int trainers) {
  std::vector<RlStatus> all = {read_trainer(paths.metrics(0), over)};
  for (int seat = 1; seat < trainers; ++seat) {
    all.push_back(read_trainer(paths.metrics(seat), over));
  }
  RlStatus out = trainers > 1 ? combined(std::move(all)) : std::move(all.front());
  if (const auto summary = read_text_file(paths.artifacts() / "summary.json")) {
    out.best_reward = number_in(try_parse_json(*summary), "heldout_reward_best");
  }
  return out;
}

std::string rl_status_text(const RlStatus& status) {
  Table rows;
  if (status.trainers.empty()) {
    add_trainer_rows(status, true, rows);
    return table_text(rows, "  ");
  }
  add_heldout_rows(status, rows);
  std::string out = rows.empty() ? "" : table_text(rows, "  ");
  for (int seat = 0; const RlStatus& trainer : status.trainers) {
    rows.clear();
    add_trainer_rows(trainer, false, rows);
    out += strf("  trainer island {}\n{}", seat++, table_text(rows, "    "));
  }
  return out;
}

}  // namespace yeto::fleet
