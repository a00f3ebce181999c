// SPDX-License-Identifier: Apache-2.0
// Which files of a folder are its train, validation and test splits, by the naming rules of the
// Hugging Face Hub (docs/data/files.md). Pure functions.
#pragma once

#include <string>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/data/rows/recipe.h"

namespace yeto::data {

// The three lists hold each of the folder's names once, in their order.
struct Split {
  std::string name;  // Empty if the folder has no splits.
  std::vector<std::string> chosen;
  std::vector<std::string> other_splits;
  std::vector<std::string> unassigned;
};

// Among media, "toy train.jpg" and kohya's "10_toy train/" say what pictures show.
enum class FolderKind { kRows, kMedia };

// The split that the word asks for: by default train, or the only one, and for held-out data the
// held-out files. `names` are relative to the folder. Choosing again among the chosen files, as a
// node does, gives them all. kNotFound.
Result<Split> choose_split(const std::vector<std::string>& names, const SourceWord& word,
                           FolderKind kind = FolderKind::kRows);

// Those of `left_out` whose names may just as well say what they are about, as web_dev.jsonl does
// beside cooking.jsonl.
std::vector<std::string> doubtful_splits(const std::vector<std::string>& chosen,
                                         const std::vector<std::string>& left_out);

// Whether a part of the path has a word for validation or test data.
bool is_named_held_out(const std::string& name);

}  // namespace yeto::data
