// SPDX-License-Identifier: Apache-2.0
// Refuses sources of rows that do not exist, before the learner looks at them.
#include <unistd.h>

#include <filesystem>
#include <span>

#include "yeto/config/conditions.h"
#include "yeto/data/build/build_recipe.h"
#include "yeto/data/rows/media_files.h"
#include "yeto/data/rows/sources.h"
#include "yeto/fleet/ops/checks/input_checks.h"

namespace yeto::fleet::ops {
namespace {

FlagError about_word(std::string_view flag, const std::string& word, Error error) {
  // A source that does not exist is a data error, like everything else that is wrong with one.
  error.code = error.code == ErrorCode::kNotFound ? ErrorCode::kData : error.code;
  error.where.clear();
  return value_error(flag, word, error);
}

// The word as every process can use it. Asks no network.
Result<std::string> settled(const data::SourceWord& word, const FlagValues& values) {
  const bool is_media = config::kind_of(values).bit == config::kDiffusionSft;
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

void locate_sources(const FlagValues& values, Located& out) {
  std::vector<FlagError>& errors = out.errors;
  std::vector<data::SourceWord> all;
  for (const FlagName flag : FlagNames{"data", "val-data"}) {
    std::string lines;
    for (const std::string& text : values.list(flag)) {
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
      lines += (lines.empty() ? "" : "\n") + *found;
      all.push_back(*std::move(word));
    }
    if (!lines.empty()) {
      out.spellings.push_back({flag, lines});
    }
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

}  // namespace yeto::fleet::ops
