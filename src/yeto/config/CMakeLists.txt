# SPDX-License-Identifier: Apache-2.0
yeto_room(config
  SOURCES aliases.cc auto_training.cc chat_templates.cc commands.cc conditions.cc config.cc config_json.cc flag_error.cc
    flag_error_json.cc flag_help.cc flag_values.cc flags.cc hints.cc job_kind.cc nearest.cc
    odd_characters.cc peft_experts.cc rules.cc secrets.cc shared_rules.cc trainer_choice.cc
  # yeto._core must not link these files: Debian's static yaml-cpp cannot go into a shared library.
  SEPARATE config_yaml.cc yaml_syntax.cc
  PRIVATE_LIBS yeto::dep::json yeto::dep::yaml
  TESTS aliases_test.cc conditions_test.cc config_test.cc flags_test.cc hints_test.cc job_kind_test.cc
  FUZZ config_fuzz.cc)
