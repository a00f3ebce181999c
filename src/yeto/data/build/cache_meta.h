// SPDX-License-Identifier: Apache-2.0
// META of a token cache: what its rows were made from and what became of them. File names are no
// part of it, since equal rows give equal bytes wherever they lie; they stand in a file beside the
// cache (names_file). docs/formats/token_cache.md lists the fields.
#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/data/build/greeting.h"
#include "yeto/data/rows/rule_report.h"
#include "yeto/data/rows/sources.h"

namespace yeto::data {

// Of the conversations that were split into parts.
struct SplitCounts {
  std::uint64_t rows = 0;
  std::uint64_t parts = 0;
  std::uint32_t longest = 0;  // The tokens of the longest one before it was split.
  std::uint64_t shortened_outputs = 0;
  std::uint64_t shortened_others = 0;  // Messages that are not tool outputs.
};

inline constexpr std::size_t kTeachersMax = 64;

// Counted while a cache is made. Its size depends on the longest row, not on their number.
struct Tally {
  std::map<std::uint32_t, std::uint64_t> lengths;  // rows by their tokens
  std::uint64_t source_rows = 0;                   // rows that gave at least one sample
  std::uint64_t unexpanded_tokens = 0;  // if each row were one sample: the last of its samples
  std::uint64_t chat_rows = 0;          // source rows that were rendered by a chat template
  std::map<std::uint32_t, std::uint64_t> ends;  // how often each id that ends generation is trained
  SplitCounts split{};
  std::uint64_t dropped_targets = 0;  // Of the training rows, as in EncodedRow.
  std::uint64_t imputed_rows = 0;     // They have the tokens of a sampled row.
  std::vector<std::string> template_fit{};
  // Rows by source and by NormalRow::teacher. Only a source's first kTeachersMax are counted.
  std::map<std::uint32_t, std::map<std::string, std::uint64_t>> teachers;
};

// The smallest length that at least `share` of the rows do not exceed.
std::uint32_t length_quantile(const std::map<std::uint32_t, std::uint64_t>& lengths, double share);

// What is read of META again.
struct CacheMeta {
  RuleReport rules;  // places are named with `names`
  std::string mask_method;
  std::uint64_t source_rows = 0;
  std::uint64_t unexpanded_tokens = 0;
  std::uint32_t p50 = 0;
  std::uint32_t p90 = 0;
  std::uint32_t p99 = 0;
  std::vector<std::string> formats;  // of the sources
  std::vector<SelfTest> self_test;
  std::uint64_t chat_rows = 0;
  SplitCounts split{};
  std::uint64_t dropped_targets = 0;
  std::uint64_t imputed_rows = 0;
};

std::string meta_json(std::string_view recipe_json, const Greeting& greeting, const Tally& tally,
                      const RuleReport& rules);
// kDamaged for a text that is none.
Result<CacheMeta> parse_meta(std::string_view json, const std::vector<Source>& sources);

// Content of names_file(): {"sources":[{"files":["…"]}]}.
std::string names_json(const std::vector<Source>& sources);

}  // namespace yeto::data
