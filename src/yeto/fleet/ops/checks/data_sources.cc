// SPDX-License-Identifier: Apache-2.0
// What `yeto launch` does about rows before the learner looks at them: places that lead to none are
// refused at once, and every word is written so that islands read the same, whatever folder they
// are in and whenever they are started again.
#include <unistd.h>

#include <filesystem>
#include <span>

#include "yeto/config/conditions.h"
#include "yeto/data/build/build_recipe.h"
#include "yeto/data/rows/media_files.h"
#include "yeto/data/rows/sources.h"
#include "yeto/fleet/ops/launch/launch_steps.h"

namespace yeto::fleet::ops {
namespace {

// The flags that name sources, in the order in which the learner reads them.
constexpr FlagName kSourceFlags[] = {"data", "val-data"};

FlagError about_word(std::string_view flag, const std::string& word, Error error) {
  // A source that does not exist is a data error, like everything else that is wrong with one.
  error.code = error.code == ErrorCode::kNotFound ? ErrorCode::kData : error.code;
  error.where.clear();
  return value_error(flag, word, error);
}

void set_list(FlagValues& values, FlagName flag, std::span<const std::string> words) {
  if (words.empty()) {
    return;
  }
  config::Setting setting = *values.find(flag);
  setting.text.clear();
  for (const std::string& word : words) {
    setting.text += (setting.text.empty() ? "" : "\n") + word;
  }
  values.set(flag, std::move(setting));
}

// The word as every process can use it. Asks no network.
Result<std::string> settled(const data::SourceWord& word, const FlagValues& values) {
  const bool is_media = config::is_diffusion(values);
  data::Source source;
  source.word = word;
  YETO_ASSIGN(const bool here, is_media ? data::find_media(source) : data::find_here(source));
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
  for (const FlagName flag : kSourceFlags) {
    std::vector<std::string> words = values.list(flag);
    for (std::string& text : words) {
      Result<data::SourceWord> word = data::parse_source(text);
      if (!word) {
        errors.push_back(about_word(flag, text, word.error()));
        continue;
      }
      word->held_out = flag == "val-data";
      Result<std::string> found = settled(*word, values);
      if (!found) {
        errors.push_back(about_word(flag, text, found.error()));
        errors.back().why = looked_at(*word);
        errors.back().why_is_place = false;
        continue;
      }
      text = *std::move(found);
      all.push_back(*std::move(word));
    }
    set_list(values, flag, words);
  }
  if (const Status even = data::check_weights(all); !even) {
    errors.push_back(about_word("data", even.error().where, even.error()));
  }
  check_template_args(values, errors);
  if (const auto columns = data::parse_columns(values.list("data-columns")); !columns) {
    errors.push_back(
        about_word("data-columns", values.list("data-columns").back(), columns.error()));
  }
}

void pin_sources(FlagValues& values, const LearnerCheck& check) {
  if (!check.model_revision.empty()) {
    const config::Setting* const asked = values.find("model-revision");
    config::Setting pinned = asked != nullptr ? *asked : config::Setting{"", "", "rule"};
    pinned.text = check.model_revision;
    values.set("model-revision", pinned);
  }
  if (!check.teacher_revision.empty()) {
    values.set("teacher-revision", {check.teacher_revision, "", "rule"});
  }
  const std::vector<std::string>& commits = check.source_revisions;
  std::size_t source = 0;
  for (const FlagName flag : kSourceFlags) {
    std::vector<std::string> words = values.list(flag);
    for (std::string& text : words) {
      const std::string commit = source < commits.size() ? commits[source] : "";
      ++source;
      if (commit.empty()) {
        continue;
      }
      if (const config::Setting* revision = values.find("data-revision")) {
        values.set("data-revision", {commit, revision->given, revision->origin});
      } else if (const Result<data::SourceWord> word = data::parse_source(text)) {
        text = data::text_at_commit(*word, commit);
      }
    }
    set_list(values, flag, words);
  }
}

}  // namespace yeto::fleet::ops
