// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/auto_training.h"

#include <algorithm>
#include <cmath>

namespace yeto::config {
namespace {

// Tinker's sweeps of SFT have this batch, on about so many examples.
constexpr double kSweepBatch = 128;
constexpr double kSweepExamples = 100'000;

// The batch of a small data set, for which JobKind has its rates.
double small_batch(const JobKind& kind) { return kind.bit == kDiffusion ? 1 : 4; }

std::uint64_t automatic_batch(const JobKind& kind, const TrainingRequest& request) {
  constexpr double kEpochStepsMin = 32;
  constexpr double kEpochSteps = 500;
  // KTO estimates its reference point from the batch. TRL advises these bounds.
  constexpr double kKtoBatchMin = 16;
  constexpr double kKtoBatchMax = 128;
  const auto examples = static_cast<double>(request.examples);
  const bool is_kto = kind.bit == kKto && request.follows_published_recipes;
  const double small =
      std::clamp(examples / kEpochStepsMin, 1.0, is_kto ? kKtoBatchMin : small_batch(kind));
  // The critical batch size grows with the square root of the data (Zhang and others, 2024). LoRA
  // loses more by large batches than full fine-tuning does (Schulman and others, 2025).
  const double critical = kSweepBatch * std::sqrt(examples / kSweepExamples);
  const double largest = is_kto ? kKtoBatchMax : 128 * small_batch(kind);
  const double large = std::min({examples / kEpochSteps, critical, largest});
  return static_cast<std::uint64_t>(std::max(small, large));
}

double automatic_epochs(const JobKind& kind, const TrainingRequest& request) {
  constexpr double kImagesToLearn = 1500;
  constexpr std::uint64_t kRepeatedExamplesMax = 3000;
  if (kind.bit == kDiffusion) {
    return std::ceil(kImagesToLearn / static_cast<double>(request.examples));
  }
  return request.sequences == 0 && request.examples <= kRepeatedExamplesMax ? 2 : 1;
}

// The rate of SFT at kSweepBatch: tinker-cookbook's fit for Llama models. Its later sweep finds no
// lower rate for models that are wider than 4,096.
double fitted_rate(const TrainingRequest& request) {
  constexpr double kWidest = 4096;
  const double width =
      request.hidden_size > 0 ? std::clamp(request.hidden_size, 64.0, kWidest) : kWidest;
  const double full = 5e-5 * std::pow(2000 / width, 0.781);
  if (request.is_full_tuning) {
    return full;
  }
  return 10 * full * (request.is_muon ? 2 : 1);
}

double billions_of_parameters(const TrainingRequest& request) {
  if (request.parameters > 0) {
    return request.parameters / 1e9;
  }
  // Dense models get deeper as they get wider, and Llama 8B is 4,096 wide.
  return request.hidden_size > 0 ? 8 * std::pow(request.hidden_size / 4096, 3) : 8;
}

// What published recipes use at kSweepBatch, where that can be less than the other rules give.
// docs/reference/published_recipes.md lists them.
std::optional<double> published_rate(const JobKind& kind, const TrainingRequest& request) {
  const double size = billions_of_parameters(request) / 8;
  if (kind.bit == kSft && request.is_full_tuning) {
    return 1.2e-5 * std::pow(size, -0.75);
  }
  if (kind.bit != kDpo && kind.bit != kKto) {
    return std::nullopt;
  }
  // A small beta holds the model less, so it tolerates less. A large one usually belongs to a loss
  // of per-token means, whose recipes have no higher rates.
  const double hold = std::pow(std::min(1.0, request.beta / 0.1), 0.25);
  return (request.is_full_tuning ? 5e-7 : 1e-5) * std::pow(size, -0.4) * hold;
}

// Two digits can be typed, and do not depend on how a machine rounds std::pow.
double with_two_digits(double rate) {
  double scale = 1;
  while (rate * scale < 10) {
    scale *= 10;
  }
  return std::round(rate * scale) / scale;
}

double automatic_rate(const JobKind& kind, const TrainingRequest& request, double batch_examples) {
  constexpr double kBatchExponent = 0.25;
  double rate = request.is_full_tuning ? kind.full_lr : kind.lora_lr;
  double batch = small_batch(kind);
  if (kind.bit == kSft) {
    rate = fitted_rate(request);
    batch = kSweepBatch;
  }
  rate *= std::pow(batch_examples / batch, kBatchExponent);
  if (const std::optional<double> published = published_rate(kind, request);
      published && request.follows_published_recipes) {
    rate = std::min(rate, *published * std::pow(batch_examples / kSweepBatch, kBatchExponent));
  }
  // ORPO does the work of SFT too.
  return with_two_digits(request.is_orpo ? 10 * rate : rate);
}

// In other trainers, each epoch ends with a smaller batch. Axolotl does not count it as a whole
// step.
void count_as_trainer(const TrainingRequest& request, std::uint64_t epoch, TrainingChoice& choice) {
  const std::uint64_t epoch_steps = (epoch + choice.batch - 1) / choice.batch;
  double steps = std::ceil(choice.epochs * static_cast<double>(epoch_steps));
  if (request.conventions == "axolotl") {
    const auto samples = static_cast<double>(epoch);
    const auto batch = static_cast<double>(choice.batch);
    steps = request.sequences != 0 ? std::floor(std::floor(samples / batch) * choice.epochs)
                                   : std::ceil(samples * choice.epochs / batch);
  }
  choice.steps = static_cast<std::uint64_t>(std::max(1.0, steps));
  choice.samples = choice.steps / epoch_steps * epoch + choice.steps % epoch_steps * choice.batch;
}

}  // namespace

TrainingChoice choose_training(const JobKind& kind, const TrainingRequest& request) {
  const auto examples = static_cast<double>(request.examples);
  const std::uint64_t epoch = request.sequences != 0 ? request.sequences : request.examples;
  TrainingChoice out;
  const std::uint64_t automatic = std::max(automatic_batch(kind, request), request.min_batch);
  out.batch = std::clamp<std::uint64_t>(request.batch.value_or(automatic), 1, epoch);
  out.epochs = request.epochs.value_or(automatic_epochs(kind, request));
  const double share = static_cast<double>(out.batch) / static_cast<double>(epoch);
  out.lr = request.lr.value_or(automatic_rate(kind, request, share * examples));
  if (out.epochs > 0 && !request.conventions.empty()) {
    count_as_trainer(request, epoch, out);
  } else if (out.epochs > 0) {
    // A part of an epoch is rounded as the syncer's data leases round it.
    const double whole = std::floor(out.epochs);
    const double rest = std::round((out.epochs - whole) * static_cast<double>(epoch));
    out.samples = std::max<std::uint64_t>(
        1, static_cast<std::uint64_t>(whole) * epoch + static_cast<std::uint64_t>(rest));
    out.steps = (out.samples + out.batch - 1) / out.batch;
  }
  return out;
}

}  // namespace yeto::config
