// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/catalogue/table.h"

#include <algorithm>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/words.h"

namespace yeto::fleet {

ByCloud::ByCloud(std::string_view cell) {
  for (const std::string& part : split(cell, ';')) {
    const std::size_t equals = part.find('=');
    if (equals == std::string::npos) {
      common_ = part;
    } else {
      own_.emplace(part.substr(0, equals), part.substr(equals + 1));
    }
  }
}

std::string ByCloud::of(std::string_view cloud) const {
  const auto found = own_.find(cloud);
  return found == own_.end() ? common_ : found->second;
}

std::string Row::text(std::string_view column) {
  const auto found = std::find(columns_->begin(), columns_->end(), column);
  if (found == columns_->end()) {
    refuse(strf("the column {} is missing", column));
    return "";
  }
  return cells_[static_cast<std::size_t>(found - columns_->begin())];
}

std::string Row::name(std::string_view column) {
  std::string out = text(column);
  if (out.empty()) {
    refuse(strf("{} is empty", column));
  }
  return out;
}

std::optional<double> Row::number(std::string_view column) {
  const std::string cell = text(column);
  if (cell.empty()) {
    return std::nullopt;
  }
  const std::optional<double> value = number_of(cell);
  if (!value || *value < 0) {
    refuse(strf("{} is not a non-negative number: {}", column, cell));
  }
  return value;
}

bool Row::yes(std::string_view column) {
  const std::string cell = text(column);
  if (cell != "yes" && cell != "no") {
    refuse(strf("{} is neither yes nor no: {}", column, cell));
  }
  return cell == "yes";
}

std::vector<std::string> Row::list(std::string_view column) {
  const std::string cell = text(column);
  return cell.empty() ? std::vector<std::string>{} : split(cell, ';');
}

void Row::refuse(std::string what) {
  if (problem_.empty()) {
    problem_ = std::move(what);
  }
}

Status Row::status() const {
  if (problem_.empty()) {
    return Unit{};
  }
  return fail(ErrorCode::kConfig, problem_, where_, "correct the row");
}

Result<std::vector<Row>> read_table(std::string_view text, std::string_view file) {
  std::shared_ptr<const std::vector<std::string>> columns;
  std::vector<Row> out;
  int number = 0;
  for (const std::string& line : split(text, '\n')) {
    ++number;
    if (line.empty()) {
      continue;
    }
    std::vector<std::string> cells = split(line, ',');
    const std::string where = strf("{}:{}", file, number);
    if (line.find('"') != std::string::npos) {
      return fail(ErrorCode::kConfig, "a cell is quoted", where,
                  "remove the quotes and any commas inside them");
    }
    if (columns && cells.size() != columns->size()) {
      return fail(ErrorCode::kConfig,
                  strf("the row has {} cells for {} columns", cells.size(), columns->size()), where,
                  "cells must not contain commas");
    }
    if (!columns) {
      columns = std::make_shared<const std::vector<std::string>>(std::move(cells));
      continue;
    }
    Row row;
    row.columns_ = columns;
    row.cells_ = std::move(cells);
    row.where_ = where;
    out.push_back(std::move(row));
  }
  if (out.empty()) {
    return fail(ErrorCode::kConfig, "the table has no rows", std::string(file));
  }
  return out;
}

}  // namespace yeto::fleet
