// SPDX-License-Identifier: Apache-2.0
// From the datasets of a config to --data words.
#include <algorithm>
#include <filesystem>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/data/rows/recipe.h"
#include "yeto/translate/trainers.h"

namespace yeto::translate {

void DataSource::add(std::string_view name, std::string_view value) {
  if (!value.empty()) {
    options.push_back(strf("{}={}", name, data::escaped_option(value)));
  }
}

void DataSource::add_column(std::string_view field, const std::string& column) {
  add(field, column.empty() ? "" : "{" + column + "}");
}

void DataSource::emit(Translation& job, FlagName flag, const Node& split,
                      std::string_view preset) const {
  std::string splits = job.text(split, preset);
  std::erase(splits, ' ');
  for (const std::string& part : yeto::split(splits, '+')) {
    DataSource source = *this;
    const std::size_t bracket = part.ends_with(']') ? part.find('[') : std::string::npos;
    source.add("split", part.substr(0, bracket));
    if (bracket != std::string::npos) {
      source.options.push_back("slice=" + part.substr(bracket + 1, part.size() - bracket - 2));
    }
    std::string word = data::text_with_place({}, place);
    word += source.options.empty() ? "" : "#" + joined_by(source.options, ",");
    if (const Result<data::SourceWord> parsed = data::parse_source(word); !parsed) {
      job.refuse(split, strf("dataset {}: {}; correct its entry", place, parsed.error().what));
    }
    if (job.given().given(flag) && !source.options.empty()) {
      job.differ({}, strf("--{} replaces {} and its format; to keep that, append #{}", flag, place,
                          joined_by(source.options, ",")));
    }
    job.set(flag, word, split);
  }
}

void emit_dataset(Translation& job, FlagName flag, const Node& entry, DataSource source) {
  source.place = job.text(entry.take("path"));
  const Node& split = entry.take("split");
  std::vector<std::string> files = job.items(entry.take("data_files"));
  if (job.value("conventions") != "axolotl" && entry.take("data_dir").is_on()) {
    files.resize(std::max<std::size_t>(files.size(), 1), "**");
    for (std::string& file : files) {
      file = (std::filesystem::path(entry.take("data_dir").text) / file).string();
    }
  }
  const std::string revision = job.text(entry.take("revision"));
  std::vector<std::string> names = job.items(entry.take("name"));
  names.resize(std::max<std::size_t>(names.size(), 1));
  std::error_code ignored;
  const bool is_loader = is_among("json csv parquet arrow text", source.place);
  const bool is_local = is_loader || std::filesystem::exists(source.place, ignored) ||
                        is_among("/* ./* ../* ~*", source.place);
  if (!is_local) {
    source.place += revision.empty() ? "" : "@" + revision;
    const bool is_test = std::string_view(flag) == "val-data" && files.empty();
    for (const std::string& name : names) {
      DataSource subset = source;
      subset.add("config", name);
      subset.add("files", joined_by(files, "|"));
      subset.emit(job, flag, split, is_test ? "test" : "");
    }
    return;
  }
  if (files.empty() || (!is_loader && std::filesystem::is_regular_file(source.place, ignored))) {
    source.emit(job, flag, split);
    return;
  }
  if (files.size() > 1 && split.text.ends_with(']')) {
    job.refuse(split, "Yeto cannot slice a list of files; name them with one pattern");
  }
  // All these files are the split "train", whatever their names.
  const std::string slice = split.text.substr(std::min(split.text.find('['), split.text.size()));
  const std::filesystem::path folder =
      job.value("conventions") == "trl" && !is_loader ? source.place : "";
  for (const std::string& file : files) {
    source.place = std::filesystem::is_directory(folder, ignored) ? (folder / file).string() : file;
    source.emit(job, flag, {}, slice);
  }
}

void translate_message_key(Translation& job, std::string_view field, const Node& key) {
  const Names usual = field == "role" ? "role from" : field == "content" ? "content value" : field;
  const std::string mapping = strf("{}={}", field, job.text(key));
  if (key && !is_among(usual, key.text) &&
      std::ranges::count(split(job.value("data-columns"), '\n'), mapping) == 0) {
    job.set("data-columns", mapping, key);
  }
}

void check_role_names(Translation& job, std::string_view role, const Node& names) {
  constexpr Names kUnderstood =
      "user=human user=prompter assistant=gpt assistant=model assistant=bot assistant=ai "
      "tool=observation tool=function tool=ipython function_call=tool_call";
  for (const std::string& name : job.items(names)) {
    const std::string pair = plain_name(strf("{}={}", role, name));
    if (plain_name(name) != plain_name(role) && !is_among(plain_name(kUnderstood), pair)) {
      job.refuse(names, strf("Yeto does not read \"{}\" as the role {}; rename it in the data",
                             name, role));
    }
  }
}

}  // namespace yeto::translate
