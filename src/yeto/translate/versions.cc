// SPDX-License-Identifier: Apache-2.0
// The keys for evaluations and for saved and best versions, which all three trainers take from
// Transformers.
#include <cmath>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/translate/trainers.h"

namespace yeto::translate {
namespace {

void translate_save_epochs(Translation& job, double epochs, const Node& from) {
  const double total = number_of(job.value("epochs")).value_or(0);
  if (job.value("training-mode") != "rl") {
    job.set("save-epochs", strf("{}", epochs), from);
  } else if (total > epochs) {
    job.set("save-steps", strf("{}", epochs / total), from);
  } else if (total == 0) {
    job.differ(from, "RL saves versions by round; pass --save-steps N");
  }
}

// A file that names no interval, or keeps only one checkpoint, gets no versions: Yeto resumes
// without them.
void translate_save_interval(Translation& job) {
  const Node& strategy = job.take("save_strategy");
  const std::string kind = job.choose(strategy, "steps epoch best no false=no False=no", "steps");
  if (kind == "no" || kind == "best" || job.given().given("save-steps") ||
      job.given().given("save-epochs")) {
    return;
  }
  if (job.number(job.root().find("save_total_limit"), 0) == 1 &&
      !job.given().given("save-total-limit")) {
    job.take("saves_per_epoch");
    return;
  }
  if (const Node& saves = job.take("saves_per_epoch"); job.number(saves, 0) > 0) {
    translate_save_epochs(job, 1 / job.number(saves, 1), saves);
  } else if (kind == "epoch") {
    translate_save_epochs(job, 1, strategy);
  } else if (const Node& steps = job.take("save_steps");
             job.number(steps, strategy ? 500 : 0) > 0) {
    job.set("save-steps", strf("{}", rounds_of_steps(job, job.number(steps, 500))), steps);
  }
}

bool has_validation_rows(const Translation& job) {
  return !(job.value("val-data") + job.value("val-rows") + job.value("val-fraction")).empty();
}

// A share of the run, or in RL the nearest number of rounds.
void translate_eval_share(Translation& job, double share, const Node& from) {
  const double rounds = number_of(job.value("total-steps")).value_or(0);
  if (job.value("training-mode") != "rl") {
    job.set("eval-every", strf("{:.15g}%", 100 * std::min(share, 1.0)), from);
  } else if (rounds > 0) {
    job.set("rl-eval-every", strf("{:.0f}", std::ceil(share * rounds)), from);
  } else {
    job.differ(from, "RL evaluates by round; pass --rl-eval-every N");
  }
}

void translate_evals_per_epoch(Translation& job, double count, const Node& from) {
  if (const double epochs = number_of(job.value("epochs")).value_or(0); epochs > 0) {
    translate_eval_share(job, 1 / (count * epochs), from);
  } else {
    job.differ(from, strf("the run counts steps, not epochs; pass {} N",
                          job.value("training-mode") == "rl" ? "--rl-eval-every" : "--eval-steps"));
  }
}

// A file that names no interval gets the automatic one.
void translate_eval_interval(Translation& job) {
  const bool is_rl = job.value("training-mode") == "rl";
  const Node& strategy = job.take("eval_strategy evaluation_strategy");
  const std::string kind = job.choose(strategy, "steps epoch no false=no False=no", "steps");
  if (const Node& evals = job.take("evals_per_epoch"); job.number(evals, 0) > 0) {
    translate_evals_per_epoch(job, job.number(evals, 1), evals);
  } else if (kind == "epoch") {
    translate_evals_per_epoch(job, 1, strategy);
  } else if (kind == "no" && !job.value("early-stop").starts_with("patience")) {
    job.set(is_rl ? FlagName("rl-eval-every") : FlagName("eval-every"), "0", strategy);
  } else if (kind == "steps") {
    const Node& own = job.take("eval_steps");
    const Node& node = job.number(own, 0) > 0 || !strategy ? own : job.take("logging_steps");
    const double steps = job.number(node, 0);
    if (steps > 0 && !is_rl) {
      job.set("eval-steps", strf("{}", steps), node);
    } else if (steps >= 1) {
      job.set("rl-eval-every", strf("{:.0f}", rounds_of_steps(job, steps)), node);
    } else if (steps > 0) {
      translate_eval_share(job, steps, node);
    }
  }
}

void translate_best_metric(Translation& job) {
  const Node& metric = job.take("metric_for_best_model");
  const Node& greater = job.take("greater_is_better");
  if (job.given().given("best-metric")) {
    return;
  }
  const bool is_rl = job.value("training-mode") == "rl";
  std::string name = job.text(metric, is_rl ? "reward" : "loss");
  name.erase(0, name.starts_with("eval_") ? 5 : 0);
  if (!is_among(is_rl ? "reward" : "loss exact_match", name)) {
    job.differ(metric, is_rl ? "the best version has the highest reward"
                             : "the best version has the lowest validation loss; --best-metric "
                               "selects it by a metric of yeto eval");
  } else if (job.boolean(greater, name != "loss") != (name != "loss")) {
    job.differ(greater, "the best version has the lowest loss, or the highest other score");
  } else if (name == "exact_match") {
    job.set("best-metric", name, metric);
  }
}

void translate_best_model(Translation& job) {
  const Node& wanted = job.take("load_best_model_at_end");
  if (!job.boolean(wanted)) {
    if (wanted && job.value("early-stop").starts_with("patience")) {
      job.set("load-best-model-at-end", "false", wanted);
    }
    return;
  }
  const bool evaluates = has_validation_rows(job) && number_of(job.value("eval-every")) != 0;
  if ((!evaluates && job.value("training-mode") != "rl") || job.value("keep-best") == "0") {
    job.differ(wanted, "the run keeps no best version, so the last one is delivered");
    return;
  }
  job.set("load-best-model-at-end", "true", wanted);
}

}  // namespace

void translate_versions(Translation& job) {
  if (has_validation_rows(job)) {
    translate_eval_interval(job);
  }
  translate_save_interval(job);
  if (!job.value("save-steps").empty() || !job.value("save-epochs").empty()) {
    const Node& limit = job.take("save_total_limit");
    if (const double count = job.number(limit, 0); count >= 1) {
      const double most =
          config::range_of(config::find_flag(config::kLaunch, "save-total-limit")->range).high;
      job.set("save-total-limit", strf("{:.0f}", std::min(count, most)), limit);
    }
  }
  translate_best_model(job);
  if (job.value("load-best-model-at-end") == "true" ||
      job.value("early-stop").starts_with("patience")) {
    translate_best_metric(job);
  }
}

}  // namespace yeto::translate
