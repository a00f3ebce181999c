// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/folder_files.h"

#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/base/shell.h"
#include "yeto/base/words.h"
#include "yeto/data/rows/fields.h"
#include "yeto/data/rows/glob.h"
#include "yeto/data/rows/local_files.h"
#include "yeto/data/rows/media_files.h"

namespace yeto::data {
namespace {

using Files = std::vector<std::string>;

// As plain_name() spells them.
constexpr Names kDescriptionNames =
    "readme readme.txt license license.txt -success config.json dataset-info.json "
    "dataset-infos.json";

// Files of these types may hold rows or documents, but cannot be read.
constexpr Names kUnreadSuffixes =
    ".md .markdown .rst .pdf .doc .docx .odt .rtf .html .htm .xml .xlsx .xlsm .xls .ods .zip .bz2 "
    ".xz .7z .tar .gz .pkl .feather .avro .orc";
// The names of documents about a dataset begin so.
constexpr Names kDescriptionStarts =
    "readme license licence changelog contributing notice citation";

std::string leaf_of(const std::string& name) {
  return plain_name(name.substr(name.rfind('/') + 1));
}

std::string without_suffixes(const std::string& name) {
  return name.substr(0, name.find('.', name.rfind('/') + 1));
}

// --data for the same source at a place below it, with a further option.
std::string data_flag(const SourceWord& word, const std::string& below, const std::string& option) {
  const std::string slash = below.empty() || word.place.ends_with('/') ? "" : "/";
  std::string text = text_with_place(word, word.place + slash + below);
  if (!option.empty()) {
    text += (text.find('#') == std::string::npos ? "#" : ",") + option;
  }
  return "--data " + shell_quote(text);
}

bool are_large(const Files& left_out, const Files& chosen, const FolderListing& folder) {
  const auto bytes_of = [&](const Files& names) {
    double sum = 0;
    for (const std::string& name : names) {
      sum += static_cast<double>(folder.bytes.at(name));
    }
    return sum;
  };
  return bytes_of(left_out) > kDroppedMaxDefault * (bytes_of(left_out) + bytes_of(chosen));
}

// `to_read` says how to read them too.
Error guessed_split_error(const Files& guessed, const Split& split, const SourceWord& word,
                          const std::string& to_read) {
  return {ErrorCode::kData,
          strf("it is unclear whether these files belong to the split {}: {}", split.name,
               name_list(guessed)),
          word.text,
          strf("to read them too, {}\nto leave them out, pass {}", to_read,
               data_flag(word, "", "split=" + split.name))};
}

// In a clone of a Hub dataset, the files that belong to no split are not part of the dataset.
void check_splits(const Split& split, const FolderListing& folder, Source& source) {
  Files guessed = doubtful_splits(split.chosen, split.other_splits);
  const bool has_clear_splits = guessed.size() < split.other_splits.size();
  if (folder.card.empty()) {
    guessed.insert(guessed.end(), split.unassigned.begin(), split.unassigned.end());
  }
  if (source.word.split || !are_large(guessed, split.chosen, folder)) {
    return;
  }
  const SourceWord& word = source.word;
  const std::string all = "**/*" + data_suffix(split.chosen.front());
  source.refusal = guessed_split_error(
      guessed, split, word,
      has_clear_splits
          ? strf("pass {} {}{}", data_flag(word, "", "split=" + split.name),
                 data_flag(word, guessed.front(), ""), guessed.size() > 1 ? ", and so on" : "")
          : "pass " + data_flag(word, all, ""));
}

// A workbook beside its export is no loss, and neither are notes beside structured rows.
void check_unread_types(const Files& chosen, const FolderListing& folder, Source& source) {
  const std::string suffix = data_suffix(chosen.front());
  Files unread;
  std::ranges::copy_if(folder.names, std::back_inserter(unread), [&](const std::string& name) {
    const std::string leaf = leaf_of(name);
    const std::string type = leaf.substr(std::min(leaf.rfind('.'), leaf.size()));
    const bool is_note = has_name(kDescriptionStarts, leaf.substr(0, leaf.find_first_of("-."))) ||
                         (type == ".md" && !suffix.starts_with(".txt"));
    return has_name(kUnreadSuffixes, type) && data_suffix(name).empty() && !is_note &&
           !is_named_held_out(name) && std::ranges::none_of(chosen, [&](const std::string& one) {
             return without_suffixes(one) == without_suffixes(name);
           });
  });
  if (folder.card.empty() && !source.word.split && are_large(unread, chosen, folder)) {
    source.refusal = Error{ErrorCode::kData,
                           "files of unsupported types would be left out: " + name_list(unread),
                           source.word.text,
                           strf("to train them, save them as {} files\nto leave them out, pass {}",
                                suffix, data_flag(source.word, "", "split=train"))};
  }
}

// A card that only describes the usual data/ folder adds nothing.
void check_configs(const Files& chosen, const std::string& card, Source& source) {
  const auto is_usual = [](const std::string& name) { return matches_glob("data/*", name); };
  if (card.find("\nconfigs:") == std::string::npos || std::ranges::all_of(chosen, is_usual)) {
    return;
  }
  const std::string what =
      "the configs in README.md are not applied to a folder; reading " + name_list(chosen);
  source.doubts.push_back(what);
  const std::string configs = card.substr(card.find("\nconfigs:"));
  if (chosen.size() > 1 && configs.find("config_name:") != configs.rfind("config_name:")) {
    source.refusal = Error{ErrorCode::kData, what, source.word.text,
                           "pass the folder or the files of one config, a pattern for several, or "
                           "the dataset's name on the Hub with #config=NAME"};
  }
}

}  // namespace

void note_split(const Split& split, Source& source) {
  if (!split.other_splits.empty()) {
    source.notes.push_back(strf("reading the split {}; other splits are left out: {}", split.name,
                                name_list(split.other_splits)));
  }
  if (!split.unassigned.empty()) {
    source.doubts.push_back("files that belong to no split are left out: " +
                            name_list(split.unassigned));
  }
  std::vector<std::string> held_out;
  std::ranges::copy_if(split.chosen, std::back_inserter(held_out), is_named_held_out);
  if (!held_out.empty() && !source.word.held_out &&
      source.word.split.value_or("train") == "train") {
    source.doubts.push_back("files named like validation or test data are trained: " +
                            name_list(held_out));
  }
}

void refuse_guessed_split(const Split& split, Source& source) {
  Files guessed = doubtful_splits(split.chosen, split.other_splits);
  // Without a file that is plainly a split, the names that have no split's word are topics too.
  if (doubtful_splits({"train"}, split.chosen) == split.chosen &&
      guessed.size() == split.other_splits.size()) {
    guessed.insert(guessed.end(), split.unassigned.begin(), split.unassigned.end());
  }
  if (!guessed.empty() && !source.word.split) {
    const std::string all = "files=**/*" + data_suffix(split.chosen.front());
    source.refusal =
        guessed_split_error(guessed, split, source.word, "pass " + data_flag(source.word, "", all));
  }
}

Result<Files> choose_in_folder(const FolderListing& folder, Source& source) {
  Files data;
  Files descriptions;
  Files unsupported;
  for (const std::string& name : folder.names) {
    const std::string leaf = leaf_of(name);
    if (leaf.ends_with(".md") || has_name(kDescriptionNames, leaf)) {
      descriptions.push_back(name);
    } else {
      (data_suffix(name).empty() ? unsupported : data).push_back(name);
    }
  }
  if (data.empty()) {
    return data_files_of(folder.names, source.word.text);
  }
  YETO_ASSIGN(const Split split, choose_split(data, source.word));
  note_split(split, source);
  if (!descriptions.empty()) {
    source.notes.push_back("files that describe the data are left out: " + name_list(descriptions));
  }
  if (data_suffix(data.front()) != ".txt") {  // Other rows can name the images beside them.
    std::erase_if(unsupported, is_image_name);
  }
  if (!unsupported.empty()) {
    source.doubts.push_back("files of unsupported types are left out: " + name_list(unsupported));
  }
  YETO_ASSIGN(Files chosen, data_files_of(split.chosen, source.word.text));
  check_unread_types(chosen, folder, source);
  check_configs(chosen, folder.card, source);
  check_splits(split, folder, source);
  return chosen;
}

Result<std::vector<std::string>> choose_in_pattern(const std::vector<std::string>& names,
                                                   Source& source) {
  Split split{"", names, {}, {}};
  if (source.word.split) {
    YETO_ASSIGN(split, choose_split(names, source.word));
  }
  note_split(split, source);
  return split.chosen;
}

}  // namespace yeto::data
