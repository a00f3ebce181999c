// SPDX-License-Identifier: Apache-2.0
// The values that depend on the model and the data. The learner's check chooses them, mostly with
// config/auto_training.cc, and the record keeps them.
#include "yeto/base/json_impl.h"
#include "yeto/base/words.h"
#include "yeto/config/conditions.h"
#include "yeto/fleet/resolve/rules.h"
#include "yeto/fleet/shape/exchange.h"
#include "yeto/fleet/spec/backends.h"

namespace yeto::fleet {
namespace {

// All islands must train the same tensors, and only the PyTorch backend trains rows of the head.
void freeze_stop_tokens_if_mixed(Draft& run) {
  const FlagValues& flags = run.flags();
  const std::vector<Slot> slots = all_machines(run.record, true);
  const auto with_torch = std::ranges::count_if(
      slots, [&](const Slot& slot) { return is_among("torch fsdp", backend_of(flags, slot)); });
  if (with_torch > 0 && with_torch < std::ssize(slots) && flags.text("tuning") == "lora" &&
      !config::is_rl(flags)) {
    run.set("freeze-stop-tokens", "true");
  }
}

void record_automatic_values(Draft& run, const LearnerCheck& check) {
  FlagValues& flags = run.flags();
  for (const auto& [name, value] : check.resolved) {
    const FlagName flag = FlagName::unchecked(name);
    if (!value) {
      flags.forget(flag);
    } else if (!flags.given(flag) || flags.text(flag) == "auto") {
      run.set(flag, *value);
    }
  }
}

// An estimate has this warning already.
void warn_of_small_batch(Draft& run, const LearnerCheck& check) {
  double ranks = 0;
  for (const Slot& slot : run.record.islands) {
    ranks += slot.nodes * trainer_ranks(run.flags(), slot, slot_device(slot));
  }
  // A lone island has no round trip to fill.
  const double batch_min = ranks * (config::trains_alone(run.flags()) ? 1 : kSamplesPerGpuMin);
  if (const double batch = check.gradient_batch.value_or(batch_min);
      batch < batch_min && !run.estimate) {
    run.notes.push_back(small_batch_note(batch, batch_min));
  }
}

}  // namespace

void prepare_training(Draft& run) {
  if (!config::has_one_optimizer(run.flags())) {
    run.flags().forget("exchange");  // A record without it means weights.
    tune_weight_exchange(run);
  }
  if (run.facts.start) {  // The recipe that is compared with the parent's must have that flag.
    freeze_stop_tokens_if_mixed(run);
  }
  if (const std::optional<LowerLength>& length = run.facts.length) {
    run.set("seq-len", std::to_string(length->seq_len));
    run.notes.push_back(length->note);
  }
}

void take_check(Draft& run, const std::optional<LearnerCheck>& found) {
  const LearnerCheck check = found.value_or(LearnerCheck{});
  const FlagValues& flags = run.flags();
  run.record.check_json = check.json;
  pin_sources(run, check);
  store_rl_backend(run, check);
  if (flags.text("epochs") == "auto") {
    const bool is_chosen = check.resolved.contains("epochs");
    run.set("epochs", is_chosen ? check.resolved.at("epochs").value_or("1") : "1");
  }
  if (!run.is_new()) {
    return;  // It has all other values, also if its limits or machines have changed.
  }
  record_automatic_values(run, check);
  freeze_stop_tokens_if_mixed(run);  // The check has refused a model that needs such a row.
  if (flags.has("epochs") && !run.given.given("epochs")) {
    run.notes.push_back("no training length was given, so the run uses --epochs " +
                        flags.text("epochs"));
  }
  std::ranges::copy(check.warnings, std::back_inserter(run.notes));
  if (config::has_one_optimizer(flags)) {
    warn_of_small_batch(run, check);
  } else if (!config::is_rl(flags)) {
    fit_merges_to_steps(run, check);
  }
}

DataSize data_size_of(const LearnerCheck& check, const FlagValues& flags) {
  const auto value_of = [&](FlagName flag) {
    const auto chosen = check.resolved.find(std::string(flag));
    return number_of(chosen == check.resolved.end() ? flags.text(flag)
                                                    : chosen->second.value_or(""));
  };
  DataSize out;
  const auto found = try_parse_json(check.json);
  out.image_tokens = number_in(found, "image_tokens_max");
  out.image_share = number_in(found, "image_share");
  out.batch = check.gradient_batch;
  out.learning_rate = check.learning_rate;
  out.steps = check.steps;
  out.epoch_examples = check.epoch_examples;
  std::optional<double> epoch_tokens = check.epoch_tokens;
  if (const auto heldout = number_in(found, "heldout_tokens"); heldout && epoch_tokens > 0) {
    out.heldout_share = *heldout / *epoch_tokens;
  }
  out.samples = parse_sample_sizes(check.json);
  if (out.samples) {
    out.examples = check.trainable_rows;
    // Unlike the learner's tokens, these include captions and reference images.
    epoch_tokens = out.epoch_examples.value_or(0) * out.samples->mean_tokens;
  } else if (out.batch && check.gradient_batch_tokens) {
    out.sample_tokens = *check.gradient_batch_tokens / *out.batch;
  }
  if (found.contains("lengths")) {
    out.longest_row = number_in(found["lengths"], "longest");
    out.target_share =
        number_in(found, "targets").value_or(1) / number_in(found, "tokens").value_or(1);
    out.attended_tokens = number_in(found, "attended_tokens");
    out.trained_share = number_in(member(found, "at_seq_len"), "trained_share");
    out.length_lines = check.length_lines;
    out.seq_len = static_cast<std::int64_t>(value_of("seq-len").value_or(0));
  }
  if (epoch_tokens && out.epoch_examples) {
    out.example_tokens = *epoch_tokens / *out.epoch_examples;
  }
  if (epoch_tokens && flags.has("epochs")) {
    out.tokens = *epoch_tokens * value_of("epochs").value_or(1);
  }
  return out;
}

}  // namespace yeto::fleet
