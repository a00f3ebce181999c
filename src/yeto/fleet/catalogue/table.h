// SPDX-License-Identifier: Apache-2.0
// Tables as text: a line of column names, then one line for each row, cells separated by commas.
// There are no quotes, so that a cell has no comma. Pure functions.
#pragma once

#include <map>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/result.h"

namespace yeto::fleet {

// A value that may differ from cloud to cloud, written "8;gcp=16".
class ByCloud {
 public:
  ByCloud() = default;
  explicit ByCloud(std::string_view cell);
  // That cloud's own value, else the one for all; empty if there is none.
  std::string of(std::string_view cloud) const;

 private:
  std::string common_;
  std::map<std::string, std::string, std::less<>> own_;
};

// One row. The first cell that cannot be read becomes the row's error, so that a reader takes all
// cells and asks once.
class Row {
 public:
  // Empty and an error if there is no such column.
  std::string text(std::string_view column);
  // The same, and an error if the cell is empty.
  std::string name(std::string_view column);
  // Nothing for an empty cell; an error for one that is no number above or equal to zero.
  std::optional<double> number(std::string_view column);
  bool yes(std::string_view column);  // an error unless "yes" or "no"
  // Separated by semicolons; none for an empty cell.
  std::vector<std::string> list(std::string_view column);

  // Keeps the first problem: "gpus.csv:12" is where.
  void refuse(std::string what);
  Status status() const;

 private:
  friend Result<std::vector<Row>> read_table(std::string_view text, std::string_view file);
  std::shared_ptr<const std::vector<std::string>> columns_;
  std::vector<std::string> cells_;
  std::string where_;
  std::string problem_;
};

// kConfig with file and line for a row of another length, a quote, or no rows at all.
Result<std::vector<Row>> read_table(std::string_view text, std::string_view file);

}  // namespace yeto::fleet
