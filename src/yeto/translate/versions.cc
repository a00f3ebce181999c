// SPDX-License-Identifier: Apache-2.0
// The keys for evaluations and for saved and best versions, which all three trainers take from
// Transformers.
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

// --eval-every is a share of the run, so a number of steps needs max_steps.
void translate_eval_interval(Translation& job) {
  const Node& root = job.root();
  const double epochs = number_of(job.value("epochs")).value_or(0);
  const double total = number_of(job.value("local-steps")).value_or(0);
  const double each_epoch = job.number(root.find("evals_per_epoch"), 0);
  const double steps = job.number(root.find("eval_steps"), 0);
  const auto set_share = [&](double share, Names keys) {
    job.set("eval-every", strf("{:.15g}%", 100 * std::min(share, 1.0)), job.take(keys));
  };
  if (each_epoch > 0 && epochs > 0) {
    set_share(1 / (each_epoch * epochs), "evals_per_epoch");
  } else if (each_epoch > 0) {
    job.differ(job.take("evals_per_epoch"),
               "the run counts steps, not epochs; pass --eval-every PERCENT");
  } else if (root.find("eval_strategy evaluation_strategy").text == "epoch") {
    if (epochs > 0) {
      set_share(1 / epochs, "eval_strategy evaluation_strategy");
    }
  } else if (steps > 0 && (steps < 1 || total > 0)) {
    set_share(steps < 1 ? steps : steps / total, "eval_steps");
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
  const Node& metric = job.take("metric_for_best_model");
  if (metric && !is_among("loss eval_loss", job.text(metric))) {
    job.differ(metric,
               "the best version has the lowest validation loss, or in RL the highest reward");
  }
}

}  // namespace

void translate_versions(Translation& job) {
  if (job.value("training-mode") != "rl" && has_validation_rows(job)) {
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
}

}  // namespace yeto::translate
