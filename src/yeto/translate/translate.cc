// SPDX-License-Identifier: Apache-2.0
#include "yeto/translate/translate.h"

#include <algorithm>
#include <map>
#include <set>

#include "yeto/base/format.h"
#include "yeto/translate/trainers.h"

namespace yeto::translate {
namespace {

struct OtherTrainer {
  std::string_view name;
  Names model_key;
  Names own_keys;  // A file has at least one.
  void (*translate)(Translation&);
};

constexpr OtherTrainer kOtherTrainers[] = {
    {"Axolotl", "base_model", "base_model", translate_axolotl},
    {"LLaMA-Factory", "model_name_or_path", "stage finetuning_type template dataset cutoff_len",
     translate_llama_factory},
    {"TRL", "model_name_or_path dataset_name", "model_name_or_path dataset_name", translate_trl},
};

const OtherTrainer* trainer_of(const Node& root) {
  for (const OtherTrainer& trainer : kOtherTrainers) {
    // In Yeto's own files, a map of any name groups keys.
    if (!root.find(trainer.model_key).text.empty() && root.find(trainer.own_keys)) {
      return &trainer;
    }
  }
  return nullptr;
}

config::Config for_command(config::Verb verb, config::Config translated) {
  const config::FlagValues all = translated.values;
  for (const auto& [name, setting] : all.all()) {
    if (config::find_flag(verb, name) == nullptr) {
      translated.values.forget(FlagName::unchecked(name));
    }
  }
  if (!translated.errors.empty()) {
    translated.notes.resize(1);
    translated.warnings.clear();
  }
  return translated;
}

void check_ignored_keys(const std::set<std::string>& skipped, config::ParsedLine& line) {
  for (const std::string& name : line.values.list("ignore-key")) {
    if (!skipped.contains(name)) {
      config::FlagError& error = line.errors.emplace_back();
      error.code = ErrorCode::kConfig;
      error.what = strf("--ignore-key {}: no config of another trainer has this key", name);
      error.hints = {
          "check its spelling; a nested key is written as in trl.beta or datasets.shards"};
    }
  }
}

std::string prefixed_lines(std::string_view prefix, const std::vector<std::string>& texts) {
  std::string out;
  for (std::string text : texts) {
    std::ranges::replace_if(text, [](char c) { return c == '\n' || c == '\r'; }, ' ');
    out += strf("{}{}\n", prefix, text);
  }
  return out;
}

}  // namespace

std::string notes_text(const config::ParsedLine& line) {
  return prefixed_lines("note: ", line.notes);
}

std::string print_config(config::Verb verb, const config::ParsedLine& line) {
  std::string out = prefixed_lines("# ", line.notes);
  if (!out.empty()) {
    out += prefixed_lines("# warning: ", line.warnings) + "\n";
  }
  return out + config::print_config(verb, line.values);
}

config::ParsedLine parse_line(config::Verb verb, std::span<const std::string> args,
                              config::ReadConfig read, config::ReadVariable environment) {
  std::map<std::string, std::string> texts;  // A pipe can be read only once.
  config::FlagValues replaced;
  const config::FlagValues* given = nullptr;
  bool has_other_file = false;
  std::set<std::string> skipped;
  const auto load = [&](const std::string& file) -> Result<config::Config> {
    if (!texts.contains(file)) {
      YETO_ASSIGN(std::string text, read(file));
      texts.emplace(file, std::move(text));
    }
    const Node root = parse_document(texts[file], file).value_or(Node{});
    const OtherTrainer* const trainer = trainer_of(root);
    if (trainer == nullptr) {
      return config::parse_config(verb, texts[file], file);
    }
    has_other_file = true;
    if (given == nullptr) {
      return config::Config{};
    }
    Translation job(root, *given, read);
    trainer->translate(job);
    skipped.insert(job.skipped().begin(), job.skipped().end());
    replaced = job.replaced();
    return for_command(verb, job.finish(trainer->name));
  };
  // A translation depends on the other flags, such as --gpu, so those are read first.
  config::ParsedLine own = config::read_line(verb, args, load, environment);
  if ((verb & config::kCare) != 0) {
    return own;
  }
  given = &own.values;
  config::ParsedLine line = has_other_file ? config::read_line(verb, args, load, environment) : own;
  check_ignored_keys(skipped, line);
  for (const auto& [name, setting] : replaced.all()) {
    line.values.set(FlagName::unchecked(name), setting);
  }
  return line;
}

}  // namespace yeto::translate
