// SPDX-License-Identifier: Apache-2.0
// Recipes of two parts of one training, compared field by field. Thread-safe, no input or output.
#pragma once

#include <map>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/artifact/manifest.h"
#include "yeto/base/result.h"

namespace yeto::lineage {

// What somebody trained by: the learner's flags by their names in the manifest, and digests of
// model, tokenizer and rows.
struct Recipe {
  std::map<std::string, artifact::JsonText> fields;
  // All flags are told: one that is missing has no value. Of a snapshot that is not so, and what
  // it does not tell is not compared.
  bool whole = true;
};

// `text`: a JSON object. kDamaged.
Result<Recipe> recipe_from_json(std::string_view text, bool whole);

struct Change {
  std::string field;
  artifact::JsonText before, after;
  std::string reason;        // why training cannot go on with it; empty: it can
  std::string text() const;  // "--lora-r: 16 → 8 (…)"
  // What undoes the change: "pass --lora-r 16".
  std::string remedy() const;
  // The flag that sets the field, as in "--lora-r"; empty for a digest or a version.
  std::string flag() const;
};

// Whether two values of --lora-targets or --train-modules have the same names, in any order.
bool same_modules(std::string_view a, std::string_view b);

// Compares digests and library versions, then the flags whose row in the flag table says what they
// affect. Any other field may change silently, and another spelling of a value is no change.
std::vector<Change> compare_recipes(const Recipe& before, const Recipe& now);

}  // namespace yeto::lineage
