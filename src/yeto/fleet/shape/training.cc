// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/shape/training.h"

#include <algorithm>
#include <cmath>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/auto_training.h"
#include "yeto/config/conditions.h"
#include "yeto/fleet/shape/exchange.h"

namespace yeto::fleet {
namespace {

std::uint64_t at_least_one(double count) {
  return static_cast<std::uint64_t>(std::max(1.0, std::round(count)));
}

config::TrainingRequest training_request(const FlagValues& flags, const ModelShape& model,
                                         double examples) {
  config::TrainingRequest out;
  out.is_full_tuning = flags.text("tuning") == "full";
  out.is_muon = flags.text("optimizer") == "muon";
  out.is_orpo = flags.text("training-mode") == "dpo" &&
                flags.text("loss-type").find("orpo") != std::string::npos;
  out.hidden_size = model.hidden;
  out.follows_published_recipes = true;
  out.parameters = model.parameters;
  out.beta = flags.number("beta", out.beta);
  out.examples = at_least_one(examples);
  out.min_batch = static_cast<std::uint64_t>(flags.integer("min-global-batch-size"));
  out.epochs = number_of(flags.text("epochs"));
  out.lr = number_of(flags.text("inner-lr"));
  return out;
}

// Islands that exchange weights size their own steps, in step_size.py: an epoch has about
// 500, as long as each has a few examples and at most four sequences per GPU.
void add_automatic_weights_batch(const DataSize& data, Workload& job) {
  constexpr double kEpochSteps = 500;
  constexpr double kExamplesMin = 4;
  if (data.epoch_examples && data.example_tokens && !job.model.is_diffusion()) {
    job.exchange.batch = std::max(kExamplesMin, *data.epoch_examples / kEpochSteps);
    job.exchange.sample_tokens = *data.example_tokens;
    job.exchange.batch_is_capped = true;
  }
}

std::optional<double> planned_rate(const ShapeAnswer& answer, const Exchange& exchange,
                                   std::optional<double> batch_examples) {
  const FlagValues& flags = answer.asked;
  const double scale = flags.number("lr-scale", 1);
  if (const std::optional<double> given = number_of(flags.text("inner-lr"))) {
    return *given * scale;
  }
  if (merges_weights(exchange.mode)) {  // The launch chooses it by the number of islands.
    return std::nullopt;
  }
  const bool was_checked =
      answer.data.learning_rate && exchange.batch == answer.request.job.exchange.batch;
  if (was_checked || !batch_examples) {
    return answer.data.learning_rate;
  }
  config::TrainingRequest request = training_request(
      flags, answer.model.shape, answer.data.epoch_examples.value_or(*batch_examples));
  request.batch = at_least_one(*batch_examples);
  return config::choose_training(config::kind_of(flags), request).lr * scale;
}

}  // namespace

bool is_batch_per_island(const FlagValues& flags) {
  return !flags.has("global-batch-size") && !flags.has("batch-examples") &&
         (flags.has("batch-tokens") || flags.text("grad-accum") != "auto" ||
          (config::is_diffusion(flags) && flags.text("micro-batch-size") != "auto"));
}

DataSize estimate_training(const FlagValues& flags, const ModelShape& model, double examples,
                           double example_tokens) {
  config::TrainingRequest request = training_request(flags, model, examples);
  const double epoch_tokens = examples * example_tokens;
  DataSize out;
  out.epoch_examples = examples;
  out.example_tokens = example_tokens;
  out.sample_tokens = example_tokens;
  if (!model.is_diffusion() && (flags.has("global-batch-size") || is_batch_per_island(flags))) {
    request.sequences = flags.text("packing") == "off"
                            ? request.examples
                            : at_least_one(std::ceil(epoch_tokens / flags.number("seq-len")));
    out.sample_tokens = epoch_tokens / static_cast<double>(request.sequences);
  }
  if (const double given = flags.number("global-batch-size", flags.number("batch-examples"));
      given > 0) {
    request.batch = at_least_one(given);
  }
  const config::TrainingChoice choice = config::choose_training(config::kind_of(flags), request);
  out.batch = static_cast<double>(choice.batch);
  if (flags.has("epochs")) {
    out.tokens = std::round(epoch_tokens * choice.epochs);
  }
  return out;
}

void add_batch(const FlagValues& flags, const DataSize& data, Workload& job) {
  Exchange& exchange = job.exchange;
  exchange.batch = 0;
  exchange.samples_per_gpu = 0;
  exchange.batch_is_capped = false;
  exchange.sample_tokens = job.train.seq_len;
  if (!job.rl) {
    const bool counts_rows = is_batch_per_island(flags) && !job.step_tokens;
    job.row_tokens = counts_rows ? data.sample_tokens : std::nullopt;
    TrainShape& train = job.train;
    train.longest_row = data.longest_row.value_or(0);
    train.example_tokens = std::min(data.example_tokens.value_or(0), train.longest_example());
    train.attended_tokens = data.attended_tokens.value_or(0);
    train.target_share = data.target_share.value_or(train.target_share);
  }
  if (job.rl || is_batch_per_island(flags)) {
    return;
  }
  if (batch_follows_micro_batch(flags)) {
    exchange.samples_per_gpu = number_of(flags.text("micro-batch-size")).value_or(0);
  }
  const double given = flags.number("global-batch-size", flags.number("batch-examples"));
  if (given == 0 && merges_weights(exchange.mode)) {
    add_automatic_weights_batch(data, job);
    return;
  }
  if (flags.has("batch-examples") && !job.model.is_diffusion()) {
    exchange.sample_tokens = std::min(kAssumedExampleTokens, job.train.seq_len);
  }
  exchange.batch = data.batch.value_or(given);
  exchange.sample_tokens = data.sample_tokens.value_or(exchange.sample_tokens);
}

std::optional<PlannedTraining> planned_training(const ShapeAnswer& answer,
                                                const PlanRequest& request, const Plan& plan) {
  const Job& job = request.job;
  const std::optional<Together>& together = plan.figures.together;
  if (!together ||
      (job.exchange.batch == 0 && !is_batch_per_island(answer.asked) && !answer.data.batch)) {
    return std::nullopt;
  }
  PlannedTraining out;
  out.batch_tokens = together->step_tokens;
  const bool counts_examples = job.model.is_diffusion() || answer.asked.has("batch-examples");
  if (const auto length =
          counts_examples ? job.exchange.sample_tokens : answer.data.example_tokens) {
    out.batch_examples = std::max(1.0, std::round(out.batch_tokens / *length));
  }
  if (answer.data.steps && &plan == &answer.plan) {
    out.steps = answer.data.steps;
  } else if (const std::optional<JobTotal> total = job_total(request, plan, job_size(answer))) {
    constexpr double kRoundingError = 1e-6;
    out.steps = total->unit == "steps per island"
                    ? total->count
                    : std::ceil(total->tokens / out.batch_tokens - kRoundingError);
  }
  out.learning_rate = planned_rate(answer, job.exchange, out.batch_examples);
  return out;
}

std::string data_lines(const DataSize& data) {
  std::string out;
  for (const std::string& line : data.length_lines) {
    out += strf("{:<10} {}\n", out.empty() ? "data" : "", line);
  }
  return out;
}

std::string training_lines(const ShapeAnswer& answer) {
  if (!answer.plan.figures.together) {
    return "";
  }
  const std::optional<PlannedTraining> training =
      planned_training(answer, answer.request, answer.plan);
  if (!training) {
    return "batch      depends on --data; this plan assumes a batch that keeps every GPU busy\n";
  }
  std::string out = strf("{} {}", count_text(in_work_units(answer.model, training->batch_tokens)),
                         work_unit(answer.model));
  if (training->batch_examples && !answer.model.shape.is_diffusion()) {
    out = strf("{:.0f} examples ({}{})", *training->batch_examples,
               answer.data.example_tokens ? "" : "assumed to have ", out);
  }
  out += " per step";
  if (training->steps) {
    out += strf(", about {} steps", count_text(*training->steps));
  }
  if (training->learning_rate) {
    out += strf(", peak learning rate {:g}", *training->learning_rate);
  }
  if (is_batch_per_island(answer.asked)) {
    out += "\n           your flags make it depend on the machines; --batch-examples does not";
  }
  return strf("batch      {}\n", out);
}

}  // namespace yeto::fleet
