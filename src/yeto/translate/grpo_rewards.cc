// SPDX-License-Identifier: Apache-2.0
// The rewards of a GRPO file. Each is built in, supplied by a --reward-function of its name, or
// refused, and its weight stays with it.
#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/translate/trainers.h"

namespace yeto::translate {
namespace {

constexpr Names kTrlRewards =
    "accuracy_reward reasoning_accuracy_reward think_format_reward get_soft_overlong_punishment";
constexpr Names kOpenR1Rewards =
    "accuracy format tag_count reasoning_steps cosine repetition_penalty length code binary_code "
    "code_format soft_overlong_punishment";

// The keys of open-r1 that configure a reward. In --reward-function they have the same names.
constexpr std::pair<std::string_view, Names> kRewardSettings[] = {
    {"cosine",
     "cosine_max_len cosine_min_value_wrong cosine_max_value_wrong cosine_min_value_correct "
     "cosine_max_value_correct"},
    {"repetition_penalty", "repetition_n_grams repetition_max_penalty"},
    {"code_format", "code_language"},
    {"soft_overlong_punishment", "max_completion_len soft_punish_cache"},
};

// Empty if Yeto has no reward of this name.
std::string built_in_reward(Translation& job, const std::string& name) {
  constexpr std::string_view kTrlModule = "trl.rewards.";
  const std::string in_trl = name.substr(name.starts_with(kTrlModule) ? kTrlModule.size() : 0);
  if (is_among(kTrlRewards, in_trl)) {
    return "trl:" + in_trl;
  }
  if (!is_among(kOpenR1Rewards, name)) {
    return {};
  }
  std::vector<std::string> settings;
  for (const auto& [reward, keys] : kRewardSettings) {
    for (const std::string& key : split(keys, ' ')) {
      if (reward == name && job.root().find(key)) {
        settings.push_back(strf("{}={}", key, job.text(job.take(key))));
      }
    }
  }
  return "open-r1:" + name + (settings.empty() ? "" : ":" + joined_by(settings, ","));
}

// A --reward-function as a file would write it: tasks/mine.py:short is tasks.mine.short.
std::string dotted_path(const std::string& function) {
  const std::vector<std::string> parts = split(function, ':');
  if (parts.size() == 1 || number_of(parts[1])) {  // As in code:SECONDS.
    return parts[0];
  }
  std::string module = parts[0].substr(0, parts[0].size() - (parts[0].ends_with(".py") ? 3 : 0));
  std::ranges::replace(module, '/', '.');
  return module + "." + parts[1];
}

std::string last_name(const std::string& path) { return path.substr(path.rfind('.') + 1); }

// What open-r1's rewards.py calls the function of a reward.
std::string function_in_open_r1(const std::string& name) {
  return (name == "length" ? "len" : name) + "_reward";
}

// The positions in `given` of the functions that may stand for `name`, which is one of `names`.
// The module counts only where the function's name does not decide.
std::vector<std::size_t> suppliers_of(const std::string& name,
                                      const std::vector<std::string>& names,
                                      const std::vector<std::string>& given) {
  const bool is_shared = std::ranges::any_of(names, [&](const std::string& other) {
    return other != name && last_name(other) == last_name(name);
  });
  const std::string function = function_in_open_r1(name);
  const bool has_function =
      is_among(kOpenR1Rewards, name) && std::ranges::none_of(names, [&](const std::string& other) {
        return last_name(other) == function;
      });
  std::vector<std::size_t> by_path;
  std::vector<std::size_t> by_name;
  for (std::size_t i = 0; i < given.size(); ++i) {
    const std::string path = dotted_path(given[i]);
    if (("." + path).ends_with("." + name)) {
      by_path.push_back(i);
    } else if ((!is_shared && last_name(path) == last_name(name)) ||
               (has_function && last_name(path) == function)) {
      by_name.push_back(i);
    }
  }
  return by_path.empty() ? by_name : by_path;
}

void refuse_missing(Translation& job, const Node& list, const std::string& name) {
  const std::size_t dot = name.rfind('.');
  const bool is_path = dot != std::string::npos && name.find('/') == std::string::npos;
  job.refuse(
      list,
      is_path ? strf("the reward {} runs only if you ask; pass --reward-function {}:{}", name,
                     name.substr(0, dot), last_name(name))
              : strf("Yeto has no reward {0}; pass yours as --reward-function FILE.py:{0}", name));
}

// A fork of open-r1 may have changed what the name of a reward means.
void refuse_if_forked(Translation& job, const Node& list, const std::string& name,
                      const std::string& built_in) {
  for (const char* path : {"src/open_r1/rewards.py", "open_r1/rewards.py"}) {
    if (const std::string file = job.find_file(path); !file.empty()) {
      job.refuse(list, strf("{0} may define the reward {1} differently from Yeto; pass "
                            "--reward-function {0}:{2} for yours, or --reward-function {3} for the "
                            "built-in one",
                            file, name, function_in_open_r1(name), built_in));
      return;
    }
  }
}

// Of each --reward-function, by --reward-weights. Empty if that flag says nothing about them.
std::vector<std::string> given_weights(Translation& job, std::size_t functions) {
  if (!job.given().given("reward-weights") || functions == 0) {
    return {};
  }
  std::vector<std::string> weights = split(job.given().text("reward-weights"), ',');
  if (weights.size() != functions) {
    job.refuse({}, strf("--reward-weights has {} numbers for {} of --reward-function; give one for "
                        "each of those, and the file's other rewards keep their weights",
                        weights.size(), functions));
    weights.clear();
  }
  return weights;
}

void match_rewards(Translation& job, const Node& list, const std::vector<std::string>& names,
                   std::vector<std::string> weights) {
  const std::vector<std::string> given = job.given().list("reward-function");
  const std::vector<std::string> own_weights = given_weights(job, given.size());
  const bool has_weights = !weights.empty() || !own_weights.empty();
  weights.resize(names.size(), "1");
  std::vector<std::string> functions;
  std::vector<bool> is_matched(given.size());
  for (std::size_t i = 0; i < names.size(); ++i) {
    const std::vector<std::size_t> found = suppliers_of(names[i], names, given);
    functions.push_back(found.empty() ? built_in_reward(job, names[i]) : given[found[0]]);
    if (found.size() > 1) {
      job.refuse(list, strf("both {} and {} have the name of the reward {}; rename one of them",
                            given[found[0]], given[found[1]], names[i]));
    } else if (functions.back().empty()) {
      refuse_missing(job, list, names[i]);
    } else if (!found.empty()) {
      is_matched[found[0]] = true;
      weights[i] = own_weights.empty() ? weights[i] : own_weights[found[0]];
    } else if (functions.back().starts_with("open-r1:")) {
      refuse_if_forked(job, list, names[i], functions.back());
    }
  }
  for (std::size_t i = 0; i < given.size(); ++i) {
    if (!is_matched[i]) {
      functions.push_back(given[i]);
      weights.push_back(own_weights.empty() ? "1" : own_weights[i]);
      job.differ(list, strf("--reward-function number {} has the name of none of these rewards, so "
                            "it is added to them, with weight {}",
                            i + 1, weights.back()));
    }
  }
  if (std::ranges::count(functions, "open-r1:format") > 0 &&
      std::ranges::count(names, "tag_count") == 0 &&
      job.root().find("vllm_device dataset_configs")) {
    job.differ(list,
               "the reward format needs each tag on its own line; for open-r1's rule before 24 "
               "February 2025, pass --reward-function open-r1:format:line_breaks=0");
  }
  job.replace("reward-function", functions);
  if (has_weights && given.empty()) {
    job.set("reward-weights", joined_by(weights, ","));
  } else if (has_weights) {
    job.replace("reward-weights", {joined_by(weights, ",")});
  }
}

}  // namespace

bool is_open_r1_file(Translation& job) {
  const std::vector<std::string> names = job.items(job.root().find("reward_funcs"));
  const auto has_reward_among = [&](Names known) {
    return std::ranges::any_of(names, [&](const auto& name) { return is_among(known, name); });
  };
  const bool is_for_trl =
      has_reward_among(kTrlRewards) || joined(names).find('.') != std::string::npos;
  return has_reward_among(kOpenR1Rewards) || has_reward_among("ioi_code cf_code") ||
         (!is_for_trl && job.root().find("system_prompt dataset_prompt_column dataset_configs"));
}

void translate_rewards(Translation& job, const Node& map, bool is_open_r1) {
  const std::vector<std::string> given = job.given().list("reward-function");
  const Node& list = map.take("reward_funcs");
  const Node& weight_list = map.take("reward_weights");
  std::vector<std::string> names = job.items(list);
  const std::vector<std::string> weights = job.items(weight_list);
  if (names.empty() && given.empty() && is_open_r1) {
    names = {"accuracy", "format", "tag_count"};
    job.note("the file names no rewards, so it gets open-r1's: accuracy, format and tag_count");
  }
  if (names.empty()) {
    if (weights.size() > 1 && !job.given().given("reward-weights")) {
      job.differ(weight_list, "these weights follow the order of --reward-function");
    }
    job.set("reward-weights", joined_by(weights, ","));
  } else if (!weights.empty() && weights.size() != names.size()) {
    job.refuse(weight_list, strf("there are {} weights for {} rewards; give one for each",
                                 weights.size(), names.size()));
  } else {
    match_rewards(job, list, names, weights);
  }
  for (const auto& [reward, keys] : kRewardSettings) {
    job.classify(map, {keys});
  }
}

}  // namespace yeto::translate
