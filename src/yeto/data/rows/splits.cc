// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/splits.h"

#include <algorithm>
#include <map>
#include <set>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/data/rows/fields.h"
#include "yeto/data/rows/glob.h"
#include "yeto/data/rows/local_files.h"

namespace yeto::data {
namespace {

using SplitNames = std::set<std::string>;

// SPLIT_KEYWORDS in data_files.py of the `datasets` library.
constexpr std::pair<const char*, Names> kSplitWords[] = {{"train", "train training"},
                                                         {"validation", "validation valid dev val"},
                                                         {"test", "test testing eval evaluation"}};

// Without digits and separators.
std::vector<std::string> words_in_path(const std::string& text) {
  std::string words = plain_name(text);
  constexpr std::string_view kSeparators = "/-._0123456789";
  std::ranges::replace_if(
      words, [&](char c) { return kSeparators.find(c) != kSeparators.npos; }, ' ');
  std::vector<std::string> out = split(words, ' ');
  std::erase(out, "");
  return out;
}

SplitNames splits_in(const std::string& text) {
  SplitNames out;
  for (const std::string& word : words_in_path(text)) {
    for (const auto& [name, known] : kSplitWords) {
      if (has_name(known, word)) {
        out.insert(name);
      }
    }
  }
  return out;
}

// data/NAME-00000-of-00001.parquet
SplitNames splits_by_shard(const std::string& name, FolderKind /*kind*/) {
  constexpr std::size_t kStart = std::string_view("data/").size();
  if (!matches_glob("data/?*-[0-9][0-9][0-9][0-9][0-9]-of-[0-9][0-9][0-9][0-9][0-9]*.*", name)) {
    return {};
  }
  return {name.substr(kStart, name.rfind('-', name.rfind("-of-") - 1) - kStart)};
}

SplitNames splits_by_folder(const std::string& name, FolderKind kind) {
  SplitNames out;
  for (const std::filesystem::path& part : std::filesystem::path(name).parent_path()) {
    const std::string folder = part.string();
    const std::size_t digits = folder.find_first_not_of("0123456789");
    const bool has_repeats = folder[0] != '0' && digits > 0 && digits <= 3 && folder[digits] == '_';
    if (kind == FolderKind::kRows || !has_repeats) {
      out.merge(splits_in(folder));
    }
  }
  return out;
}

SplitNames splits_by_file(const std::string& name, FolderKind kind) {
  const std::string suffix = data_suffix(name);
  if (kind == FolderKind::kMedia && (suffix.empty() || suffix == ".txt" || suffix == ".json")) {
    return {};
  }
  return splits_in(name.substr(name.rfind('/') + 1));
}

// True for train/a.jsonl and test-01-of-02.jsonl, but not for strength_training.jsonl. A plain
// "training" may be a topic too.
bool is_called_a_split(const std::string& name) {
  return std::ranges::any_of(split(name, '/'), [](const std::string& part) {
    std::vector<std::string> words = words_in_path(part.substr(0, part.find('.')));
    std::erase(words, "of");
    return words.size() == 1 && (words.front() == "train" || is_named_held_out(words.front()));
  });
}

// The words beside a split's name: "chat" for chat_train.jsonl and for chat_test/a.jsonl.
std::vector<std::string> topic_of(const std::string& name) {
  for (const std::string& part : split(name.substr(0, name.rfind('.')), '/')) {
    std::vector<std::string> words = words_in_path(part);
    if (std::erase_if(words, [](const std::string& one) { return !splits_in(one).empty(); }) > 0) {
      return words;
    }
  }
  return {};
}

// Whether the names show that the folder is meant to have splits. strength_training.jsonl and
// blood_testing.jsonl do not.
bool has_clear_splits(const std::vector<std::string>& names, const std::vector<SplitNames>& splits,
                      FolderKind kind) {
  std::map<std::vector<std::string>, SplitNames> by_topic;
  for (std::size_t i = 0; i < names.size(); ++i) {
    if (splits[i].empty()) {
      continue;
    }
    const SplitNames& first = by_topic.try_emplace(topic_of(names[i]), splits[i]).first->second;
    if (first != splits[i] || is_called_a_split(names[i]) ||
        !splits_by_shard(names[i], kind).empty()) {
      return true;
    }
  }
  return false;
}

// The Hub stops at the first rule that finds any split, so a test.jsonl would hide the data.jsonl
// beside it. Here the remaining files go to the next rule until there is a train split, and the
// splits are clear.
std::vector<SplitNames> assign_splits(const std::vector<std::string>& names, FolderKind kind) {
  std::vector<SplitNames> out(names.size());
  bool has_train = false;
  for (const auto rule : {splits_by_shard, splits_by_folder, splits_by_file}) {
    for (std::size_t i = 0; i < names.size(); ++i) {
      if (out[i].empty()) {
        out[i] = rule(names[i], kind);
        has_train |= std::ranges::any_of(
            out[i], [](const std::string& one) { return one.starts_with("train"); });
      }
    }
    if (has_train && has_clear_splits(names, out, kind)) {
      return out;
    }
  }
  if (!std::ranges::all_of(out, &SplitNames::empty)) {
    std::ranges::replace(out, SplitNames{}, SplitNames{"train"});
  }
  return out;
}

// The words of each part of a path, without those that any file may have.
std::vector<std::vector<std::string>> telling_words(const std::string& name) {
  std::vector<std::vector<std::string>> out;
  for (const std::string& part : split(name, '/')) {
    const bool is_file = name.ends_with(part);
    out.push_back(
        words_in_path(is_file ? part.substr(0, part.size() - data_suffix(part).size()) : part));
    std::erase_if(out.back(), [](const std::string& word) {
      return has_name("of data set dataset split part v samples examples rows", word);
    });
  }
  return out;
}

// The files of the validation and test splits, or all files if there are no such splits.
Split choose_held_out(const std::vector<std::string>& names, FolderKind kind) {
  Split out{"validation", {}, {}, {}};
  for (const std::string& name : names) {
    SplitNames splits = splits_by_folder(name, kind);
    splits.merge(splits_by_file(name, kind));
    (splits.size() > splits.count("train") ? out.chosen : out.other_splits).push_back(name);
  }
  return out.chosen.empty() ? Split{"", names, {}, {}} : out;
}

}  // namespace

Result<Split> choose_split(const std::vector<std::string>& names, const SourceWord& word,
                           FolderKind kind) {
  if (word.held_out && !word.split) {
    return choose_held_out(names, kind);
  }
  const std::vector<SplitNames> assigned = assign_splits(names, kind);
  SplitNames known;
  for (const SplitNames& splits : assigned) {
    known.insert(splits.begin(), splits.end());
  }
  Split out;
  out.name = word.split.value_or(known.size() == 1 ? *known.begin() : "train");
  for (const auto& [name, words] : kSplitWords) {
    if (!known.contains(out.name) && has_name(words, out.name)) {
      out.name = name;
    }
  }
  if (known.empty() && out.name == "train") {
    return Split{"", names, {}, {}};
  }
  if (!known.contains(out.name)) {
    return fail(
        ErrorCode::kNotFound, strf("there is no split {}", out.name), word.text,
        strf("available splits: {}; choose one with #split=NAME, or read all files with a pattern "
             "such as 'FOLDER/**/*.jsonl'",
             known.empty() ? "train" : name_list({known.begin(), known.end()})));
  }
  for (std::size_t i = 0; i < names.size(); ++i) {
    auto& left_out = assigned[i].empty() ? out.unassigned : out.other_splits;
    (assigned[i].contains(out.name) ? out.chosen : left_out).push_back(names[i]);
  }
  return out;
}

std::vector<std::string> doubtful_splits(const std::vector<std::string>& chosen,
                                         const std::vector<std::string>& left_out) {
  const auto is_split_word = [](const std::string& word) { return !splits_in(word).empty(); };
  std::set<std::vector<std::string>> topics = {{}};
  bool has_train = false;
  for (const std::string& name : chosen) {
    for (std::vector<std::string>& words : telling_words(name)) {
      has_train |= std::ranges::count(words, "train") > 0;
      std::erase_if(words, is_split_word);
      topics.insert(std::move(words));
    }
  }
  const auto names_split = [&](std::vector<std::string> words) {
    const auto is_plain = [](const std::string& word) {
      return has_name("train test val valid validation eval", word);
    };
    const bool is_counterpart = has_train && std::ranges::any_of(words, is_plain);
    return std::erase_if(words, is_split_word) > 0 && (is_counterpart || topics.contains(words));
  };
  std::vector<std::string> out;
  std::ranges::copy_if(left_out, std::back_inserter(out), [&](const std::string& name) {
    return splits_by_shard(name, FolderKind::kRows).empty() &&
           std::ranges::none_of(telling_words(name), names_split);
  });
  return out;
}

bool is_named_held_out(const std::string& name) {
  const SplitNames splits = splits_in(name);
  return splits.size() > splits.count("train");
}

}  // namespace yeto::data
