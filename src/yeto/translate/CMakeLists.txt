# SPDX-License-Identifier: Apache-2.0
yeto_room(translate
  SOURCES axolotl.cc axolotl_datasets.cc datasets.cc document.cc grpo.cc grpo_rewards.cc
    llama_factory.cc lora_targets.cc optimization.cc pair_losses.cc
    training_arguments.cc translate.cc translation.cc trl.cc versions.cc
  DEPS config data/rows fleet/catalogue fleet/spec model
  PRIVATE_LIBS yeto::dep::yaml
  TESTS document_test.cc
  FUZZ translate_fuzz.cc)
