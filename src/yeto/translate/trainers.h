// SPDX-License-Identifier: Apache-2.0
// The translation of each trainer, and the parts that they share.
#pragma once

#include <string>
#include <vector>

#include "yeto/translate/translation.h"

namespace yeto::translate {

void translate_axolotl(Translation& job);
void translate_axolotl_datasets(Translation& job);
void translate_llama_factory(Translation& job);
void translate_trl(Translation& job);
// The keys of TRL's GRPOConfig, which Axolotl has in a map of their own.
void translate_trl_grpo(Translation& job, double step_responses);
void translate_axolotl_grpo(Translation& job, double step_responses);
void translate_rewards(Translation& job, const Node& map, bool is_open_r1);
bool is_open_r1_file(Translation& job);
// Files count optimizer steps, and Yeto's RL counts rounds. A share of the run stays as it is.
double rounds_of_steps(const Translation& job, double steps);
const Node& take_axolotl_beta(const Translation& job);

struct TrainerDefaults {
  std::string_view conventions;
  double device_batch = 8;
  std::string_view epochs = "3";
  std::string_view schedule = "linear";
  std::string_view learning_rate;
  std::string_view optimizer = "adamw_torch";
};

// The keys of Transformers' TrainingArguments, after --training-mode is set. Returns the examples
// or packed sequences of a step.
double translate_training(Translation& job, const TrainerDefaults& defaults, bool packs);
// Closes the root with this table, and with that of the keys that all trainers share.
void close_training(Translation& job, const KeyTable& table);

// The targets, dropout and variant of a new adapter, after its rank is set.
void translate_trl_targets(Translation& job);
void translate_axolotl_targets(Translation& job, bool has_images);
void translate_factory_targets(Translation& job);

// The keys for the optimizer, the schedule, and DeepSpeed's file, which may replace both.
void translate_optimization(Translation& job, const TrainerDefaults& defaults,
                            bool allow_8bit_state);
// The losses of DPO, with their weights and the older rpo_alpha.
void translate_dpo_losses(Translation& job, std::vector<std::string> types, const Node& from,
                          const Node& weights);
// Tokens that a file adds. The data check fails unless the tokenizer has them already.
void translate_added_tokens(Translation& job, const Node& tokens,
                            const std::vector<std::string>& names);
void translate_template_name(Translation& job, const Node& name);
void translate_template_args(Translation& job, const Node& map);
void translate_versions(Translation& job);
// A fraction, or a number of rows.
void translate_validation_size(Translation& job, const Node& size);

// A --data word in the making.
struct DataSource {
  std::string place;
  std::vector<std::string> options = {};

  void add(std::string_view name, std::string_view value);  // An empty value adds nothing.
  void add_column(std::string_view field, const std::string& column);
  // `split` may have slices, as in "train[:10%]+test".
  void emit(Translation& job, FlagName flag, const Node& split, std::string_view preset = {}) const;
};
// From the arguments of datasets.load_dataset, which `entry` has.
void emit_dataset(Translation& job, FlagName flag, const Node& entry, DataSource source);
// For the keys and role names within messages. Most need no flag.
void translate_message_key(Translation& job, std::string_view field, const Node& key);
void check_role_names(Translation& job, std::string_view role, const Node& names);

// SimPO with the keys of TRL's CPO trainer, apart from beta.
void translate_simpo(Translation& job);
// "simpo" or "orpo" if a TRL file is for that, and otherwise empty.
std::string trl_pair_trainer(const Node& root);
// False if the file is for neither.
bool translate_trl_pair_loss(Translation& job);

}  // namespace yeto::translate
