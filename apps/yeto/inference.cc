// SPDX-License-Identifier: Apache-2.0
// `yeto chat` and `yeto eval`. Python does their work; see python/yeto/_inference/request.py.
#include "verbs.h"
#include "yeto/base/format.h"

namespace yeto::apps {
namespace {

// The command's own flags are passed as NAME=VALUE. Those that it shares with a learner keep their
// dashes, and are passed only if given, because the result's recipe has their defaults.
ops::Outcome<int> run_inference(config::Verb verb, const VerbLine& line) {
  std::vector<std::string> words = {"-P", "-m", "yeto._inference",
                                    std::string(config::verb_name(verb)), "result=" + line.name};
  config::FlagValues shared;
  for (const auto& [name, setting] : line.values.all()) {
    const config::FlagSpec* const spec = config::find_flag(verb, name);
    if (spec != nullptr && spec->to == 0) {
      words.push_back(strf("{}={}", name, setting.text));
    } else if (line.values.given(config::FlagName::unchecked(name))) {
      shared.set(config::FlagName::unchecked(name), setting);
    }
  }
  return become_python(std::move(words), config::forward_argv(shared, config::kToLearner));
}

}  // namespace

ops::Outcome<int> run_chat(const VerbLine& line) { return run_inference(config::kChat, line); }

ops::Outcome<int> run_eval(const VerbLine& line) { return run_inference(config::kEval, line); }

}  // namespace yeto::apps
