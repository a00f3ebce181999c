// SPDX-License-Identifier: Apache-2.0
// RuleReport: what became of rows, by rule: counts, and the first rows of each. Two reports of
// parts of the work join to the same report whatever order they were made in. Not thread-safe.
#pragma once

#include <array>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/result.h"

namespace yeto::data {

enum class Rule {
#define YETO_RULE(id, name, counts, words) id,
#include "yeto/data/rows/rules.def"
#undef YETO_RULE
};
inline constexpr std::size_t kRules = 0
#define YETO_RULE(id, name, counts, words) +1
#include "yeto/data/rows/rules.def"
#undef YETO_RULE
    ;
inline constexpr std::size_t kListedPerRule = 20;
inline constexpr double kDroppedMaxDefault = 0.05;  // --max-dropped, as a share

// Whether `count` is at most that share of `all`. So is one row of several, unless the share is
// below the default.
bool are_few(std::uint64_t count, std::uint64_t all, double share);

std::string_view rule_name(Rule rule);
std::optional<Rule> rule_of(std::string_view name);

// How much of the data may be left out.
struct Tolerance {
  double share = kDroppedMaxDefault;  // --max-dropped; --accept-inputs makes it 1.
  bool is_strict = false;             // Nothing may be dropped or noted.
};

// Where a row stands in reading order, and how messages name it.
struct RowPlace {
  std::uint32_t source = 0;
  std::uint32_t file = 0;
  std::uint64_t number = 0;
  std::string text;  // "FILE:ROW", for packed files with the byte offset in the unpacked stream
};

enum class Verdict { kNote, kDrop };

struct RuleEntry {
  RowPlace place;
  Verdict verdict = Verdict::kNote;
  std::string text;  // what is odd about the row
};

struct RuleCount {
  std::uint64_t noted = 0;
  std::uint64_t dropped = 0;
  std::vector<RuleEntry> first;  // at most kListedPerRule, in reading order
};

// A field that rows have and that was not used.
struct UnusedField {
  std::string name;  // With its path, such as "messages[].mask".
  std::uint64_t rows = 1;
  bool affects_training = false;  // It could, in at least one row. Otherwise it is metadata.
  std::string similar{};          // The known field that it may be a misspelling of.
  RowPlace first{};               // The first row in which it could affect training, if any.

  // One line that starts with FILE:ROW, without a line end.
  std::string text() const;
};
// Further fields are counted together, under one name.
inline constexpr std::size_t kUnusedFieldsMax = 100;

class RuleReport {
 public:
  void add(Rule rule, Verdict verdict, const RowPlace& place, std::string_view text);
  // Adds fields with distinct names. Calls come in reading order.
  void add_unused(const std::vector<UnusedField>& fields);
  void count_read(std::uint64_t rows = 1) { read_ += rows; }
  void join(const RuleReport& other);
  void replace(Rule rule, const RuleCount& count) {
    counts_[static_cast<std::size_t>(rule)] = count;
  }

  std::uint64_t read() const { return read_; }  // rows looked at
  std::uint64_t dropped() const;                // by all rules
  std::uint64_t noted() const;
  const RuleCount& of(Rule rule) const { return counts_[static_cast<std::size_t>(rule)]; }
  const std::vector<UnusedField>& unused() const { return unused_; }  // In reading order.

  // kData, with the table, if more than a few of the rows were dropped by rules that speak of
  // broken rows, or lose a part in the chat template.
  Status judge(const Tolerance& tolerance) const;
  // A head for each rule met, then its first rows: "3 rows dropped by rule role (…)\n  a.jsonl:7:
  // …\n".
  std::string text(std::size_t listed = kListedPerRule) const;
  // A line for each unused field that is plain metadata; text() lists the others.
  std::string metadata_text() const;

 private:
  std::uint64_t read_ = 0;
  std::array<RuleCount, kRules> counts_;
  std::vector<UnusedField> unused_;
};

}  // namespace yeto::data
