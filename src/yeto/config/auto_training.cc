// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/auto_training.h"

#include <algorithm>
#include <cmath>
#include <optional>

#include "yeto/base/words.h"
#include "yeto/config/conditions.h"

namespace yeto::config {
namespace {

// Tinker's sweeps of SFT have this batch, on about so many examples.
constexpr double kSweepBatch = 128;
constexpr double kSweepExamples = 100'000;
constexpr double kSmallSweepBatch = 8;  // Of its sweeps of LoRA for short runs.
constexpr double kWidest = 4096;
// The batch shrinks to give an epoch the first number of steps, and grows to keep it at the second.
constexpr double kEpochStepsMin = 32;
constexpr double kEpochSteps = 500;
constexpr double kRlPrompts = 16;  // In a step of a diffusion model.

// The batch of a small data set, for which JobKind has its rates.
double small_batch(const JobKind& kind) { return kind.is_diffusion() ? 1 : 4; }

bool is_full_tuning(const FlagValues& flags) { return flags.text("tuning") == "full"; }

// Of a run with one optimizer. It depends only on the data.
double automatic_batch(const JobKind& kind, double examples) {
  // KTO estimates its reference point from the batch. TRL advises these bounds.
  constexpr double kKtoBatchMin = 16;
  constexpr double kKtoBatchMax = 128;
  const bool is_kto = kind.bit == kKto;
  const double small =
      std::clamp(examples / kEpochStepsMin, 1.0, is_kto ? kKtoBatchMin : small_batch(kind));
  // The critical batch size grows with the square root of the data (Zhang and others, 2024). LoRA
  // loses more by large batches than full fine-tuning does (Schulman and others, 2025).
  const double critical = kSweepBatch * std::sqrt(examples / kSweepExamples);
  const double largest = is_kto ? kKtoBatchMax : 128 * small_batch(kind);
  return std::floor(std::max(small, std::min({examples / kEpochSteps, critical, largest})));
}

// Of each island that has its own optimizer. The step grows with the data until it keeps the
// island's devices busy.
double automatic_island_batch(const FlagValues& flags, const TrainingFacts& facts) {
  const JobKind& kind = kind_of(flags);
  if (kind.is_diffusion()) {
    return facts.ranks;
  }
  const double small = std::min(small_batch(kind), facts.examples / kEpochStepsMin);
  const double wanted = std::max(small, facts.examples / kEpochSteps) / facts.islands;
  const double busy_tokens = kind.grad_accum * facts.ranks * facts.seq_len;
  return std::max(1.0, std::round(std::min(wanted, busy_tokens * facts.examples / facts.tokens)));
}

// Converts each way of giving the batch to the examples of a step on all islands.
double batch_examples(const FlagValues& flags, const TrainingFacts& facts) {
  if (flags.has("batch-examples")) {
    return flags.number("batch-examples");
  }
  if (flags.has("global-batch-size")) {
    return std::ceil(flags.number("global-batch-size") * facts.examples / facts.sequences);
  }
  if (flags.has("batch-tokens")) {
    const double each = flags.number("batch-tokens") * facts.examples / facts.tokens;
    return facts.islands * std::round(each);
  }
  const double devices = facts.islands * facts.ranks;
  if (kind_of(flags).bit == kDiffusionRl) {  // An example is a prompt, and takes many passes.
    return kRlPrompts;
  }
  const std::optional<double> micro_batch = number_of(flags.text("micro-batch-size"));
  const std::optional<double> passes = number_of(flags.text("grad-accum"));
  if (passes || (micro_batch && is_diffusion(flags))) {
    return micro_batch.value_or(1) * passes.value_or(1) * devices;
  }
  return std::max(flags.number("min-global-batch-size", micro_batch.value_or(0) * devices),
                  facts.merges_weights ? facts.islands * automatic_island_batch(flags, facts)
                                       : automatic_batch(kind_of(flags), facts.examples));
}

// Two digits can be typed, and do not depend on how a machine rounds std::pow.
double with_two_digits(double rate) {
  double scale = 1;
  while (rate * scale < 10) {
    scale *= 10;
  }
  return std::round(rate * scale) / scale;
}

double automatic_epochs(const FlagValues& flags, const TrainingFacts& facts) {
  constexpr double kImagesToLearn = 1500;
  constexpr double kRepeatedExamplesMax = 6000;
  if (kind_of(flags).bit == kDiffusionRl && facts.examples > kImagesToLearn) {
    return with_two_digits(kImagesToLearn / facts.examples);
  }
  if (is_diffusion(flags)) {
    return std::ceil(kImagesToLearn / facts.examples);
  }
  // Repeated examples overfit much more at a higher rate, and less if many islands share them.
  const bool is_rate_raised = facts.merges_weights && flags.number("lr-scale", 1) > 1;
  if (is_rate_raised || flags.has("global-batch-size") || flags.has("batch-tokens")) {
    return 1;
  }
  const double most = facts.merges_weights && facts.islands > 2 ? 3 : 2;
  return std::clamp(std::floor(kRepeatedExamplesMax / facts.examples), 1.0, most);
}

// The rate of SFT at kSweepBatch: tinker-cookbook's fit for Llama models. Its later sweep finds no
// lower rate for models that are wider than 4,096.
double fitted_rate(const FlagValues& flags, double hidden_size) {
  const double width = hidden_size > 0 ? std::clamp(hidden_size, 64.0, kWidest) : kWidest;
  const double full = 5e-5 * std::pow(2000 / width, 0.781);
  if (is_full_tuning(flags)) {
    return full;
  }
  return 10 * full * (flags.text("optimizer") == "muon" ? 2 : 1);
}

double billions_of_parameters(const TrainingFacts& facts) {
  if (facts.parameters > 0) {
    return facts.parameters / 1e9;
  }
  // Dense models get deeper as they get wider, and Llama 8B is 4,096 wide.
  return facts.hidden_size > 0 ? 8 * std::pow(facts.hidden_size / 4096, 3) : 8;
}

// What published recipes use at kSweepBatch, where that can be less than the other rules give.
// docs/reference/published_recipes.md lists them.
std::optional<double> published_rate(const FlagValues& flags, const TrainingFacts& facts) {
  const unsigned kind = kind_of(flags).bit;
  const double size = billions_of_parameters(facts) / 8;
  if (kind == kSft && is_full_tuning(flags)) {
    return 1.2e-5 * std::pow(size, -0.75);
  }
  if (kind != kDpo && kind != kKto) {
    return std::nullopt;
  }
  // A small beta holds the model less, so it tolerates less. A large one usually belongs to a loss
  // of per-token means, whose recipes have no higher rates.
  const double hold = std::pow(std::min(1.0, flags.number("beta", 0.1) / 0.1), 0.25);
  return (is_full_tuning(flags) ? 5e-7 : 1e-5) * std::pow(size, -0.4) * hold;
}

double rate_of_kind(const FlagValues& flags) {
  return is_full_tuning(flags) ? kind_of(flags).full_lr : kind_of(flags).lora_lr;
}

double rate_for_batch(const FlagValues& flags, const TrainingFacts& facts, double batch) {
  constexpr double kBatchExponent = 0.25;
  const JobKind& kind = kind_of(flags);
  const double growth = std::pow(batch / kSweepBatch, kBatchExponent);
  double rate = kind.bit == kSft
                    ? fitted_rate(flags, facts.hidden_size) * growth
                    : rate_of_kind(flags) * std::pow(batch / small_batch(kind), kBatchExponent);
  if (kind.bit == kSft && !is_full_tuning(flags)) {
    // No large model wants less in those short runs than at kSweepBatch.
    const double shrink = std::pow(std::min(1.0, batch / kSmallSweepBatch), kBatchExponent);
    rate = std::max(rate, fitted_rate(flags, kWidest) * shrink);
  }
  if (const std::optional<double> published = published_rate(flags, facts)) {
    rate = std::min(rate, *published * growth);
  }
  // ORPO does the work of SFT too.
  const bool is_orpo =
      kind.bit == kDpo && flags.text("loss-type").find("orpo") != std::string::npos;
  return with_two_digits(is_orpo ? 10 * rate : rate);
}

// In RL, and on islands that have their own optimizers, the rate does not grow with the batch.
double automatic_rate(const FlagValues& flags, const TrainingFacts& facts, double batch) {
  constexpr double kMuonLoraRate = 1e-3;  // Muon learns more slowly than AdamW at the usual rate.
  if (flags.text("training-mode") == "rl") {
    return rate_of_kind(flags);
  }
  if (!facts.merges_weights) {
    return rate_for_batch(flags, facts, batch);
  }
  if (kind_of(flags).bit == kSft && !is_full_tuning(flags)) {
    return flags.text("optimizer") == "muon" ? kMuonLoraRate : rate_of_kind(flags);
  }
  return std::min(rate_of_kind(flags), rate_for_batch(flags, facts, batch));
}

}  // namespace

TrainingChoice choose_training(const FlagValues& flags, const TrainingFacts& facts) {
  const double batch = std::clamp(batch_examples(flags, facts), 1.0, facts.examples);
  const auto given = [&](FlagName flag) { return number_of(flags.text(flag)); };
  return {.batch = static_cast<std::uint64_t>(batch),
          .epochs = given("epochs").value_or(automatic_epochs(flags, facts)),
          .lr = given("inner-lr").value_or(automatic_rate(flags, facts, batch)),
          .weight_decay = given("weight-decay").value_or(is_full_tuning(flags) ? 0.01 : 0)};
}

}  // namespace yeto::config
