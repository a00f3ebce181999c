// SPDX-License-Identifier: Apache-2.0
// What `yeto launch` does about rows before the learner looks at them: places that lead to none are
// refused at once, and every word is written so that islands read the same, whatever folder they
// are in and whenever they are started again.
#include <unistd.h>

#include <filesystem>
#include <span>

#include "launch.h"
#include "yeto/base/format.h"
#include "yeto/data/build/build_recipe.h"
#include "yeto/data/rows/sources.h"

namespace yeto::apps {
namespace {

using fleet::FlagError;
using fleet::FlagValues;

// Flags that name sources, in the order in which the learner reads them.
struct SourceFlag {
  const char* name;
  bool held_out;
};
constexpr SourceFlag kSourceFlags[] = {{"data", false}, {"val-data", true}};

// A refusal that belongs to one value of a flag that may have several.
FlagError about_word(std::string_view flag, const std::string& word, const Error& error) {
  FlagError out;
  // A place without rows is refused data, as all that is wrong with them.
  out.code = error.code == ErrorCode::kNotFound ? ErrorCode::kData : error.code;
  out.flag = strf("--{}", flag);
  out.value = word;
  out.length = word.size();
  out.what = error.what.starts_with(out.flag) ? error.what : strf("{}: {}", out.flag, error.what);
  if (!error.hint.empty()) {
    out.hints = {error.hint};
  }
  return out;
}

void set_list(FlagValues& values, std::string_view flag, std::span<const std::string> words) {
  fleet::Setting setting = *values.find(flag);
  setting.text.clear();
  for (const std::string& word : words) {
    setting.text += (setting.text.empty() ? "" : "\n") + word;
  }
  values.set(flag, std::move(setting));
}

// The word as every process can use it. Asks no network.
Result<std::string> settled(const data::SourceWord& word) {
  data::Source source;
  source.word = word;
  YETO_ASSIGN(const bool here, data::find_here(source));
  for (const data::SourceFile& file : source.files) {
    if (::access(file.path.c_str(), R_OK) != 0) {
      return fail(ErrorCode::kData, strf("{} cannot be read", file.name), "",
                  "change its permissions");
    }
  }
  return here ? data::text_with_place(word, data::absolute_place(word.place)) : word.text;
}

std::string looked_at(const data::SourceWord& word) {
  const std::string place = data::absolute_place(word.place);
  std::error_code problem;
  const bool there = std::filesystem::exists(place, problem);
  return strf("looked at {}{}", place, there ? "" : ", which does not exist");
}

void check_template_args(const FlagValues& values, std::vector<FlagError>& errors) {
  const std::vector<std::string> words = values.list("template-arg");
  for (std::size_t count = 1; count <= words.size(); ++count) {
    const auto read = data::template_args_json(std::span(words).first(count));
    if (!read) {
      errors.push_back(about_word("template-arg", words[count - 1], read.error()));
      return;
    }
  }
}

}  // namespace

void check_sources(FlagValues& values, std::vector<FlagError>& errors) {
  std::vector<data::SourceWord> all;
  for (const SourceFlag& flag : kSourceFlags) {
    std::vector<std::string> words = values.list(flag.name);
    for (std::string& text : words) {
      Result<data::SourceWord> word = data::parse_source(text);
      if (!word) {
        errors.push_back(about_word(flag.name, text, word.error()));
        continue;
      }
      Result<std::string> found = settled(*word);
      if (!found) {
        errors.push_back(about_word(flag.name, text, found.error()));
        errors.back().why = looked_at(*word);
        continue;
      }
      text = *std::move(found);
      word->held_out = flag.held_out;
      all.push_back(*std::move(word));
    }
    if (!words.empty()) {
      set_list(values, flag.name, words);
    }
  }
  if (const Status even = data::check_weights(all); !even) {
    errors.push_back(about_word("data", even.error().where, even.error()));
  }
  check_template_args(values, errors);
}

void pin_sources(FlagValues& values, const std::string& check_json) {
  if (const std::string commit = check_model_commit(check_json); !commit.empty()) {
    const fleet::Setting* const asked = values.find("model-revision");
    values.set("model-revision", asked == nullptr
                                     ? fleet::Setting{commit, "", "rule"}
                                     : fleet::Setting{commit, asked->given, asked->origin});
  }
  const std::vector<std::string> commits = check_commits(check_json);
  std::size_t source = 0;
  for (const SourceFlag& flag : kSourceFlags) {
    std::vector<std::string> words = values.list(flag.name);
    for (std::string& text : words) {
      const std::string commit = source < commits.size() ? commits[source] : "";
      ++source;
      if (commit.empty()) {
        continue;
      }
      if (const fleet::Setting* revision = values.find("data-revision")) {
        values.set("data-revision", {commit, revision->given, revision->origin});
      } else if (const Result<data::SourceWord> word = data::parse_source(text)) {
        text = data::text_at_commit(*word, commit);
      }
    }
    if (!words.empty()) {
      set_list(values, flag.name, words);
    }
  }
}

}  // namespace yeto::apps
