// SPDX-License-Identifier: Apache-2.0
// --print-config on a run.
#include "yeto/base/words.h"
#include "yeto/config/conditions.h"
#include "yeto/config/config.h"
#include "yeto/fleet/resolve/rules.h"
#include "yeto/fleet/spec/conflicts.h"
#include "yeto/fleet/spec/lone_island.h"

namespace yeto::fleet {
namespace {

// How many errors and warnings a launch has for these flags, and whether one island would merge.
std::pair<std::size_t, bool> verdict_on(const FlagValues& flags) {
  const std::size_t islands = parse_fleet(flags.text("gpu")).fleet.started();
  const std::vector<std::string> words = config::launch_arguments(flags);
  const config::ParsedLine line = config::parse_line(config::kLaunch, words);
  return {line.errors.size() + line.warnings.size() +
              launch_conflicts(line.values, islands).size() +
              fleet_warnings(config::kLaunch, line.values).size(),
          islands < 2 && !would_train_alone(line.values)};
}

bool decides_training(const config::FlagSpec& spec) {
  return (spec.verbs & config::kLaunch) != 0 &&
         (spec.affects > config::Affects::kRounding || spec.role == config::Role::kContract ||
          is_among("resume-from model-revision data-revision teacher-revision eval-every "
                   "freeze-stop-tokens base-tokenizer rl-max-policy-age rl-prompt-sampling",
                   spec.name));
}

}  // namespace

FlagValues repeating_flags(const RunRecord& record) {
  FlagValues recorded = record.flags;
  if (!config::is_rl(recorded) && record.seats() > 1) {
    config::set_exchange(recorded, config::exchange_of(recorded));
  }
  if (recorded.has("warmup-steps") && !recorded.given("warmup-steps")) {
    // It must be pinned before --warmup, which would otherwise switch it off.
    recorded.set("warmup-steps", {recorded.text("warmup-steps"), "", "rule"});
  }
  FlagValues out;
  for (const auto& [name, setting] : recorded.all()) {
    const FlagName flag = FlagName::unchecked(name);
    // The output holds this run's result.
    out.set(flag, {setting.text, setting.text,
                   recorded.given(flag) && name != "output" ? "config" : "default"});
  }
  // A value that applies to other kinds of run, or that follows from another, stays a comment.
  auto verdict = verdict_on(out);
  for (const bool is_automatic : {true, false}) {
    for (const config::FlagSpec& spec : config::flag_table()) {
      const config::Setting* const setting = recorded.find(spec.name);
      if (setting == nullptr || !decides_training(spec) || setting->text == "auto" ||
          out.given(spec.name) || setting->origin != (is_automatic ? "rule" : "default")) {
        continue;
      }
      FlagValues pinned = out;
      pinned.set(spec.name, {setting->text, setting->text, "config"});
      if (const auto now = verdict_on(pinned);
          now.first <= verdict.first && now.second == verdict.second) {
        out = std::move(pinned);
        verdict = now;
      }
    }
  }
  return out;
}

}  // namespace yeto::fleet
