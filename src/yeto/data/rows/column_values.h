// SPDX-License-Identifier: Apache-2.0
// ColumnValues: what the first rows of a source say about its columns, which one row cannot. Not
// thread-safe. docs/data/fields.md describes the decisions for users.
#pragma once

#include <set>
#include <string>
#include <vector>

#include "yeto/data/rows/fields.h"
#include "yeto/data/rows/remedies.h"
#include "yeto/data/rows/unused_fields.h"

namespace yeto::data {

class ColumnValues {
 public:
  void add(const Fields& row);
  // Whether more rows may change what find_classes() says, as in a file that is sorted by class.
  bool wants_more() const;

  // For rows of plain text, or of no format: the mappings that train a class as the answer to a
  // text, or none. kData if a column may be a class as well as a remark.
  Result<std::vector<ColumnMapping>> find_classes(const RefusedRows& source) const;
  // For rows that need no class: the mappings that ask their text as training would. None if the
  // names of their columns say what is asked. kData if several may be the text.
  Result<std::vector<ColumnMapping>> find_question() const;
  // The columns that no format reads, and whose values look like a part of the example.
  std::vector<std::string> find_content() const;

 private:
  struct Column {
    std::string name;
    std::string field;  // Folded, and after --data-columns.
    bool is_mapped = false;
    NameKind kind = NameKind::kUnknown;
    std::size_t filled = 0;
    std::size_t numbers = 0;
    std::size_t lists = 0;  // Of strings.
    std::size_t nested = 0;
    std::size_t words = 0;
    std::set<std::string> values{};  // The beginnings of the first different ones.

    bool has_words(std::size_t each) const { return words >= each * filled; }
    bool is_named_class() const { return kind == NameKind::kClass || kind == NameKind::kTopic; }
    bool is_short() const;
    bool repeats() const { return 2 * values.size() <= filled; }
    bool has_few_values() const { return values.size() > 1 && repeats(); }
    bool has_usual_classes() const;
  };
  using Chosen = std::vector<const Column*>;

  // Those that most rows have, and classes however few rows have them.
  Chosen common() const;
  static Chosen find_texts(Chosen texts);
  // Offers each reading of `classes` and of the other `texts`.
  static Error refusal(const Column* text, const Chosen& classes, const Chosen& texts,
                       const RefusedRows& source);
  static std::vector<ColumnMapping> mappings(const Column* text, const Column* answer,
                                             const Chosen& others);

  std::vector<Column> columns_;  // At most kUnusedFieldsMax; later ones are not judged.
  std::size_t rows_ = 0;
  std::size_t bytes_ = 0;
};

}  // namespace yeto::data
