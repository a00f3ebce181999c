// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/splits.h"

#include <algorithm>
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

// True for train/a.jsonl and train-01-of-02.jsonl, but not for strength_training.jsonl.
bool is_called_train(const std::string& name) {
  return std::ranges::any_of(split(name, '/'), [](const std::string& part) {
    std::vector<std::string> words = words_in_path(part.substr(0, part.find('.')));
    std::erase(words, "of");
    return words.size() == 1 && words.front() == "train";
  });
}

// Whether a file with these splits shows that its folder is meant to have splits.
bool is_clear_split(const std::string& name, const SplitNames& splits) {
  return !splits.empty() && (splits != SplitNames{"train"} || is_called_train(name));
}

// The Hub stops at the first rule that finds any split, so a test.jsonl would hide the data.jsonl
// beside it. Here the remaining files go to the next rule until there is a train split, and the
// splits are clear.
std::vector<SplitNames> assign_splits(const std::vector<std::string>& names, RecipeVersion version,
                                      FolderKind kind) {
  std::vector<SplitNames> out(names.size());
  bool has_train = false;
  bool is_clear = !version.has(Behavior::kClearSplitsOnly);
  for (const auto rule : {splits_by_shard, splits_by_folder, splits_by_file}) {
    for (std::size_t i = 0; i < names.size(); ++i) {
      if (out[i].empty()) {
        out[i] = rule(names[i], kind);
        is_clear |= is_clear_split(names[i], out[i]);
        has_train |= std::ranges::any_of(
            out[i], [](const std::string& one) { return one.starts_with("train"); });
      }
    }
    if (has_train && is_clear) {
      return out;
    }
  }
  if (!std::ranges::all_of(out, &SplitNames::empty)) {
    std::ranges::replace(out, SplitNames{}, SplitNames{"train"});
  }
  return out;
}

// All files, except those that are named as training data beside a held-out split.
Split choose_held_out(const std::vector<std::string>& names, FolderKind kind) {
  std::vector<SplitNames> named;
  bool has_held_out = false;
  for (const std::string& name : names) {
    SplitNames splits = splits_by_folder(name, kind);
    splits.merge(splits_by_file(name, kind));
    has_held_out |= splits.size() > splits.count("train");
    named.push_back(std::move(splits));
  }
  Split out;
  out.name = has_held_out ? "validation" : "";
  for (std::size_t i = 0; i < names.size(); ++i) {
    const bool is_left_out = has_held_out && named[i] == SplitNames{"train"};
    (is_left_out ? out.other_splits : out.chosen).push_back(names[i]);
  }
  return out;
}

}  // namespace

Result<Split> choose_split(const std::vector<std::string>& names, const SourceWord& word,
                           RecipeVersion version, FolderKind kind) {
  const std::vector<SplitNames> assigned = assign_splits(names, version, kind);
  SplitNames known;
  for (const SplitNames& splits : assigned) {
    known.insert(splits.begin(), splits.end());
  }
  if (word.held_out && !word.split &&
      (version.has(Behavior::kHeldOutFolders) || (known.size() > 1 && !known.contains("train")))) {
    return choose_held_out(names, kind);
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
        "available splits: " + (known.empty() ? "train" : name_list({known.begin(), known.end()})));
  }
  for (std::size_t i = 0; i < names.size(); ++i) {
    auto& left_out = assigned[i].empty() ? out.unassigned : out.other_splits;
    (assigned[i].contains(out.name) ? out.chosen : left_out).push_back(names[i]);
  }
  return out;
}

bool is_named_held_out(const std::string& name) {
  const SplitNames splits = splits_in(name);
  return splits.size() > splits.count("train");
}

}  // namespace yeto::data
