// SPDX-License-Identifier: Apache-2.0
// ParsedRows: the rows of one source as JSON objects, file after file, with their places. Not
// thread-safe. Internal to this room.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>

#include "yeto/base/result.h"
#include "yeto/data/rows/columns.h"
#include "yeto/data/rows/json_tree.h"
#include "yeto/data/rows/records.h"
#include "yeto/data/rows/rule_report.h"
#include "yeto/data/rows/sources.h"

namespace yeto::data {

class ParsedRows {
 public:
  // `source` and `recipe` must live as long.
  ParsedRows(const Source& source, std::uint32_t index, const RowsRecipe& recipe)
      : source_(source), index_(index), recipe_(recipe) {}

  // The next row that is an object; false at the end. Counts it, and the rows before it that
  // cannot be read and are dropped. kData where reading must stop.
  Result<bool> next(RuleReport& report);
  // Passes over at most `count` rows, readable or not, and returns how many there were.
  Result<std::uint64_t> skip(std::uint64_t count);
  using Listener = std::function<void(const std::string& text)>;
  // Is told how files are read where that is not obvious, as when a title is skipped.
  void on_notice(Listener listener) { on_notice_ = std::move(listener); }
  // Is told why the row at place() is dropped. The report keeps only the first few.
  void on_drop(Listener listener) { on_drop_ = std::move(listener); }
  JsonValue row() const { return tree_.root(); }  // until the next call
  const RowPlace& place() const { return place_; }
  std::uint64_t bytes_read() const { return done_ + (records_ == nullptr ? 0 : records_->taken()); }

 private:
  Result<bool> next_record(Record& record);
  Status open_file();
  void set_place(const Record& record);
  struct Defect {
    Rule rule;
    std::string text;
  };
  std::optional<Defect> parse(const Record& record, RuleReport& report);
  std::optional<Defect> format_fields();
  std::string encoding_fault(const Record& record, const JsonFault& fault) const;
  Status refuse_columns(const Record& record) const;

  const Source& source_;
  const std::uint32_t index_;
  const RowsRecipe& recipe_;
  std::unique_ptr<ColumnReader> columns_;
  std::unique_ptr<ColumnReader> tables_;
  std::unique_ptr<Records> records_;
  std::size_t file_ = 0;
  std::uint64_t done_ = 0;  // bytes of the files before this one
  JsonTree tree_;
  std::string repaired_;
  std::string formatted_;
  std::uint64_t to_skip_ = source_.word.skip;
  RowPlace place_;
  Listener on_notice_;
  Listener on_drop_;
};

}  // namespace yeto::data
