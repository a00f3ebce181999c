// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/run/delivered_step.h"

#include <algorithm>
#include <fstream>

#include "yeto/artifact/versions.h"
#include "yeto/base/files.h"
#include "yeto/base/json_impl.h"

namespace yeto::fleet {
namespace {

bool counts_rounds(const RunRecord& record) { return core_config(record).merges_only_at_end; }

std::int64_t last_logged_round(const RunPaths& paths, const RunRecord& record) {
  std::int64_t round = 0;
  for (int seat = 0; seat < record.trainer_seats(); ++seat) {
    round = std::max(round, read_last_metrics(paths.metrics(seat)).step.value_or(0));
  }
  return round;
}

std::int64_t syncer_step(const RunPaths& paths) {
  return read_syncer_status(paths.status_json()).value_or(SyncerStatus{}).global_step.value_or(0);
}

bool has_merged_since_resume(const RunPaths& paths, const RunRecord& record) {
  std::ifstream tape(paths.tape());
  for (std::string line; std::getline(tape, line);) {
    const Json json = try_parse_json(line);
    if (text_in(json, "event") == "round" && member(json, "committed") == true &&
        whole_number<std::uint64_t>(member(json, "term")) > record.ended_term) {
      return true;
    }
  }
  return false;
}

}  // namespace

event::StepTrained read_trained_step(const RunPaths& paths, const RunRecord& record,
                                     double resumed_at) {
  if (counts_rounds(record)) {
    return {.current = last_logged_round(paths, record)};
  }
  event::StepTrained out{.current = syncer_step(paths)};
  for (int seat = 0; seat < record.trainer_seats(); ++seat) {
    const IslandMetrics last = read_last_metrics(paths.metrics(seat));
    const auto step = record.run_spec().trains_alone() ? last.step : last.global_step;
    if (step && last.logged_at >= resumed_at) {
      out.logged = std::max(out.logged, *step);
    }
  }
  return out;
}

StepCheck read_result_step(const RunPaths& paths, const RunRecord& record,
                           const artifact::Manifest& result, std::int64_t cut_rounds) {
  if (const std::optional<std::int64_t> trained = artifact::last_step_of_best(result)) {
    return {.delivered = artifact::step_of(result), .trained = trained, .is_best = true};
  }
  std::optional<std::int64_t> step;
  if (result.run.global_step) {
    step = static_cast<std::int64_t>(*result.run.global_step);
  }
  const auto rl = result.others.find("rl");
  if (rl == result.others.end() || (step && !counts_rounds(record))) {
    return {step};
  }
  const std::int64_t last_round = last_logged_round(paths, record);
  const Json facts = try_parse_json(rl->second.text);
  if (const auto rounds = whole_number<std::int64_t>(member(facts, "rounds"))) {
    return {rounds, last_round};
  }
  // A checkpoint names no round. The only trainer merges once, after its last round, so an older
  // checkpoint is from an earlier end of the run, where the newest snapshot was taken too.
  const bool is_final = step >= syncer_step(paths) &&
                        (record.ended_term == 0 || has_merged_since_resume(paths, record));
  return {is_final ? last_round : cut_rounds};
}

std::uint64_t read_syncer_term(const RunPaths& paths) {
  const Json status = try_parse_json(read_text_file(paths.status_json()).value_or(""));
  return whole_number<std::uint64_t>(member(status, "term")).value_or(0);
}

}  // namespace yeto::fleet
