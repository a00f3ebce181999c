// SPDX-License-Identifier: Apache-2.0
#include "yeto/migrate/sources.h"

#include <regex>

#include "yeto/data/rows/local_files.h"
#include "yeto/data/rows/sources.h"

namespace yeto::migrate {

std::vector<Sha256> earlier_digests(data::SourceWord word, const std::filesystem::path& downloads) {
  const auto find = [&](const data::SourceWord& wanted) {
    const auto found = data::find_sources({.sources = {wanted}, .cache = downloads});
    return found ? found->front() : data::Source{};
  };
  word.held_out = false;  // Version 3 took the train split also for --val-data.
  word.slice.reset();
  const data::Source today = find(word);
  if (today.files.empty()) {
    return {};
  }
  const std::string folder = word.place + (word.place.ends_with('/') ? "" : "/");
  word.split.reset();
  word.place = std::regex_replace(folder, std::regex(R"([*?\[])"), "[$&]") + "**/*" +
               data::data_suffix(today.files.front().name);
  const data::Source all = find(word);  // Versions 1 and 2 had no splits.
  if (all.files.empty()) {
    return {today.digest};
  }
  std::vector<Sha256> out = {today.digest, all.digest};
  // Version 3 kept only the files with this word in a folder's name, or else in their own.
  const std::string train = "(^|.*[-._ 0-9/])train(ing)?(?=[-._ 0-9/])";
  for (const std::string& pattern : {train + ".*/[^/]*", train + "[^/]*"}) {
    const std::regex wanted(pattern, std::regex::icase);
    data::Source some = all;
    std::erase_if(some.files, [&](const data::SourceFile& file) {
      return !std::regex_match(file.name.substr(std::min(folder.size(), file.name.size())), wanted);
    });
    if (!some.files.empty() && data::add_digests(some, true)) {
      out.push_back(some.digest);
    }
  }
  return out;
}

}  // namespace yeto::migrate
