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

config::TrainingFacts facts_of(const ModelShape& model, double examples) {
  return {.examples = std::max(1.0, std::round(examples)),
          .hidden_size = model.hidden,
          .parameters = model.parameters};
}

// The rule of config::choose_training for islands that exchange weights, whose GPUs are not chosen
// yet: Workload::step_on limits the batch to what keeps those busy.
void add_automatic_weights_batch(const DataSize& data, Workload& job) {
  constexpr double kEpochSteps = 500;
  constexpr double kExamplesMin = 4;
  if (data.epoch_examples && data.example_tokens && !job.model.is_diffusion()) {
    job.exchange.batch = std::max(kExamplesMin, *data.epoch_examples / kEpochSteps);
    job.exchange.sample_tokens = *data.example_tokens;
    job.exchange.batch_is_capped = true;
  }
}

// Islands that join do not share the batch, but add to it.
double batch_factor(const FlagValues& flags, const Exchange& exchange) {
  const FleetSpec fleet = parse_fleet(flags.text("gpu")).fleet;
  return merges_weights(exchange.mode) && fleet.joining() > 0
             ? static_cast<double>(fleet.slots.size()) /
                   std::max(1.0, static_cast<double>(fleet.started()))
             : 1;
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
  const Exchange& checked = answer.request.job.exchange;
  const bool was_checked =
      answer.data.learning_rate && exchange.batch == checked.batch && !merges_weights(checked.mode);
  if (was_checked || !batch_examples) {
    return answer.data.learning_rate;
  }
  const FlagValues sized = with_flags(flags, {{"batch-examples", strf("{:.0f}", *batch_examples)}});
  const double examples = answer.data.epoch_examples.value_or(*batch_examples);
  return config::choose_training(sized, facts_of(answer.model.shape, examples)).lr * scale;
}

}  // namespace

bool is_batch_per_island(const FlagValues& flags) {
  return !flags.has("global-batch-size") && !flags.has("batch-examples") &&
         (flags.has("batch-tokens") || flags.text("grad-accum") != "auto" ||
          (config::is_diffusion(flags) && flags.text("micro-batch-size") != "auto"));
}

DataSize estimate_training(const FlagValues& flags, const ModelShape& model, double examples,
                           double example_tokens) {
  config::TrainingFacts facts = facts_of(model, examples);
  facts.tokens = examples * example_tokens;
  facts.sequences = model.is_diffusion() || flags.text("packing") == "off"
                        ? facts.examples
                        : std::ceil(facts.tokens / flags.number("seq-len"));
  DataSize out;
  out.epoch_examples = examples;
  out.example_tokens = example_tokens;
  out.sample_tokens = example_tokens;
  const config::TrainingChoice choice = config::choose_training(flags, facts);
  out.batch = static_cast<double>(choice.batch);
  if (flags.has("epochs")) {
    out.tokens = std::round(facts.tokens * choice.epochs);
  }
  return out;
}

void add_batch(const FlagValues& flags, const DataSize& data, Workload& job) {
  Exchange& exchange = job.exchange;
  exchange.batch = 0;
  exchange.samples_per_gpu = 0;
  exchange.batch_is_capped = false;
  const bool counts_examples =
      flags.has("batch-examples") || (is_batch_per_island(flags) && !job.step_tokens);
  exchange.sample_tokens = job.train.seq_len;
  if (!job.rl) {
    if (counts_examples && !job.model.is_diffusion()) {
      exchange.sample_tokens =
          data.sample_tokens.value_or(std::min(kAssumedExampleTokens, job.train.seq_len));
      job.row_tokens =
          is_batch_per_island(flags) ? std::optional(exchange.sample_tokens) : std::nullopt;
    }
    TrainShape& train = job.train;
    train.longest_row = data.longest_row.value_or(0);
    train.example_tokens = std::min(data.example_tokens.value_or(0), train.longest_example());
    train.attended_tokens = data.attended_tokens.value_or(0);
    train.target_share = data.target_share.value_or(train.target_share);
  }
  if (data.samples) {
    job.row_tokens = exchange.sample_tokens = data.samples->mean_tokens;
    job.train.example_tokens = std::min(exchange.sample_tokens, job.train.seq_len);
    job.train.attended_tokens = data.samples->attended_tokens;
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
    exchange.batch *= batch_factor(flags, exchange);
    return;
  }
  exchange.batch = data.batch.value_or(given);
  exchange.sample_tokens = data.sample_tokens.value_or(exchange.sample_tokens);
  if (flags.has("global-batch-size") && given < exchange.batch) {  // Plans keep that flag's unit.
    exchange.sample_tokens *= exchange.batch / given;
    exchange.batch = given;
  }
  exchange.batch *= batch_factor(flags, exchange);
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
  const bool counts_examples = job.model.is_diffusion() || answer.asked.has("batch-examples") ||
                               (is_batch_per_island(answer.asked) && !job.step_tokens);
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
