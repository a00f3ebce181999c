// SPDX-License-Identifier: Apache-2.0
// `yeto chat`, `eval` and `serve`. Python does their work; see python/yeto/inference/request.py.
#include "verbs.h"
#include "yeto/base/format.h"
#include "yeto/fleet/ops/results/find_result.h"

namespace yeto::apps {
namespace {

// The folder of a result, or an empty path if none was given.
Result<std::filesystem::path> optional_result(const std::string& source,
                                              const std::string& version = "") {
  return source.empty() && version.empty() ? std::filesystem::path()
                                           : ops::find_result(source, terminal(), version);
}

// The command's own flags are passed as NAME=VALUE. Those that it shares with a learner keep their
// dashes, and are passed only if given, because the result's recipe has their defaults.
ops::Outcome<int> run_inference(config::Verb verb, const VerbLine& line) {
  YETO_ASSIGN(const std::filesystem::path result,
              optional_result(line.name, line.values.text("version")));
  YETO_ASSIGN(const std::filesystem::path against, optional_result(line.values.text("against")));
  std::vector<std::string> words = {"-P", "-m", "yeto.inference",
                                    std::string(config::verb_name(verb)),
                                    "result=" + result.string()};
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

ops::Outcome<int> run_serve(const VerbLine& line) { return run_inference(config::kServe, line); }

}  // namespace yeto::apps
