// SPDX-License-Identifier: Apache-2.0
// `yeto chat`, `eval`, `generate` and `serve`. Python does their work; see
// python/yeto/inference/request.py.
#include "verbs.h"
#include "yeto/base/format.h"
#include "yeto/fleet/ops/results/find_result.h"

namespace yeto::apps {
namespace {

// For each result, the folder that was found and the name that was typed.
Result<std::vector<std::string>> result_words(const VerbLine& line) {
  const std::string version = line.values.text("version");
  std::vector<std::string> words;
  if (line.name.empty() && line.words.size() <= 1) {  // Only a server is evaluated.
    if (!version.empty()) {
      return fail(ErrorCode::kConflict, "--version needs a run", "", "remove it");
    }
    return words;
  }
  for (const std::string& name : line.words) {
    YETO_ASSIGN(const std::filesystem::path folder, ops::find_result(name, terminal(), version));
    words.push_back("result=" + folder.string());
    words.push_back("name=" + (version.empty() ? name : strf("{}@{}", name, version)));
  }
  return words;
}

// The command's own flags are passed as NAME=VALUE. Those that it shares with a learner keep their
// dashes, and are passed only if given, because the result's recipe has their defaults.
ops::Outcome<int> run_inference(config::Verb verb, const VerbLine& line) {
  YETO_ASSIGN(std::vector<std::string> words, result_words(line));
  words.insert(words.begin(), {"-P", "-m", "yeto.inference", std::string(config::verb_name(verb))});
  std::filesystem::path against;
  if (const std::string name = line.values.text("against"); !name.empty()) {
    YETO_ASSIGN(against, ops::find_result(name, terminal()));
    words.push_back("against-name=" + name);
  }
  config::FlagValues shared;
  std::string given;
  for (const auto& [name, setting] : line.values.all()) {
    if (name == "version") {
      continue;
    }
    const bool is_given = line.values.given(config::FlagName::unchecked(name));
    if (is_given) {
      given += strf("{} ", name);
    }
    const config::FlagSpec* const spec = config::find_flag(verb, name);
    if (spec != nullptr && spec->to == 0) {
      words.push_back(strf("{}={}", name, name == "against" ? against.string() : setting.text));
    } else if (is_given) {
      shared.set(config::FlagName::unchecked(name), setting);
    }
  }
  words.push_back("given=" + given);
  return become_python(std::move(words), config::forward_argv(shared, config::kToLearner));
}

}  // namespace

ops::Outcome<int> run_chat(const VerbLine& line) { return run_inference(config::kChat, line); }

ops::Outcome<int> run_eval(const VerbLine& line) { return run_inference(config::kEval, line); }

ops::Outcome<int> run_generate(const VerbLine& line) {
  return run_inference(config::kGenerate, line);
}

ops::Outcome<int> run_serve(const VerbLine& line) { return run_inference(config::kServe, line); }

}  // namespace yeto::apps
