// SPDX-License-Identifier: Apache-2.0
// The keys of SimPO and ORPO, which train on pairs without a reference model.
#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/translate/trainers.h"

namespace yeto::translate {
namespace {

void set_simpo(Translation& job, const Node& sft_weight, double preset) {
  const double weight = job.number(sft_weight, preset);
  job.set("loss-type", weight > 0 ? "simpo,sft" : "simpo");
  job.set("loss-weights", weight > 0 ? strf("1,{:g}", weight) : "", sft_weight);
}

}  // namespace

void translate_simpo(Translation& job) {
  job.rename({{"simpo_gamma", "simpo-gamma"}});
  set_simpo(job, job.take("cpo_alpha"), 1);
}

std::string trl_pair_trainer(const Node& root) {
  if (root.find("loss_type").text == "simpo" || root.find("gamma_beta_ratio")) {
    return "simpo";
  }
  // ORPO has no key of its own.
  const std::string& path = root.place.file;
  const std::string names =
      plain_name(path.substr(path.rfind('/') + 1) + " " + root.find("output_dir").text);
  const auto is_named = [&](const char* word) { return names.find(word) != std::string::npos; };
  const Node& other_key = root.find("loss_type reward_funcs num_generations desirable_weight");
  return is_named("orpo") && !is_named("corpo") && !is_named("dpo") && !other_key ? "orpo" : "";
}

bool translate_trl_pair_loss(Translation& job) {
  const std::string trainer = trl_pair_trainer(job.root());
  // A typed mode has always meant DPO for a file that is only named like ORPO.
  if (trainer.empty() || (trainer == "orpo" && job.given().given("training-mode"))) {
    return false;
  }
  if (trainer == "orpo") {
    job.rename({{"beta", "beta", "0.1"}});
    job.set("loss-type", "orpo");
    job.note("the file's name or output_dir says ORPO; for DPO, pass --training-mode dpo");
  } else if (const Node& ratio = job.take("gamma_beta_ratio")) {  // The SimPO paper's own script.
    const double beta = job.number(job.take("beta"), 2);
    job.choose(job.take("loss_type"), "sigmoid", "sigmoid");
    job.set("beta", strf("{:g}", beta));
    job.set("simpo-gamma", strf("{:g}", beta * job.number(ratio, 0)), ratio);
    set_simpo(job, job.take("sft_weight"), 0);
  } else {
    job.take("loss_type");
    job.rename({{"beta", "beta", "0.1"}});
    translate_simpo(job);
  }
  return true;
}

}  // namespace yeto::translate
