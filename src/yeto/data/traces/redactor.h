// SPDX-License-Identifier: Apache-2.0
// Redactor: puts stand-ins in the place of secrets and of what names a person. It works on
// canonical JSON text (json_tree.h), at any depth of strings within strings, and what it leaves is
// canonical again. Internal to this room.
#pragma once

#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/data/traces/pattern.h"
#include "yeto/data/traces/stand_ins.h"
#include "yeto/data/traces/trace.h"
#include "yeto/data/traces/word_finder.h"

namespace yeto::data {

// What is a secret. Immutable; shared by threads.
class SecretRules {
 public:
  // `more` are regular expressions of the user, for plain text. kConfig if one is wrong.
  static Result<std::shared_ptr<const SecretRules>> make(const std::vector<std::string>& more);

 private:
  friend class Redactor;
  SecretRules();
  // Whether what a rule of this kind found is code, a placeholder or the like.
  bool is_harmless(std::string_view kind, std::string_view text, std::size_t word, Match span,
                   MatchSpace& space) const;
  std::vector<Pattern> harmless_;        // by exception
  std::vector<Pattern> patterns_;        // by rule
  std::vector<std::size_t> word_rules_;  // by word of finder_: the rule that begins with it
  std::optional<WordFinder> finder_;
  std::vector<Pattern> more_;
};

// For the texts of one conversation; equal values get equal stand-ins. One thread at a time.
class Redactor {
 public:
  // `seed` chooses the stand-ins.
  Redactor(std::shared_ptr<const SecretRules> rules, std::uint64_t seed)
      : rules_(std::move(rules)), stand_ins_(seed) {}

  // Replaces what the rules find.
  void redact(std::string& text);
  // Replaces what redact() found in any text so far, also where it stands alone. Call it for each
  // text after redact() was called for all.
  void redact_known(std::string& text);

  const Counts& counts() const { return counts_; }  // of replacements by kind
  // A pattern could not be tried to its end: something may be left.
  bool gave_up() const { return space_.gave_up(); }

 private:
  struct Finding {
    std::string_view kind;
    Match span;
  };
  class Marked;
  void redact_from(std::string_view text, WordFinder::Place from, Marked& marked);
  void redact_more(std::string& text);
  void learn_known();
  bool may_hold_known(std::string_view text) const;
  std::optional<Finding> find(std::string_view text, WordFinder::Place word, std::size_t from);
  std::string_view mark(std::string_view kind, std::string_view value);
  void learn_name(std::string_view name, std::string_view stand_in);

  const std::shared_ptr<const SecretRules> rules_;
  StandIns stand_ins_;
  MatchSpace space_;
  struct Mark {
    std::string text;
    std::uint64_t* count = nullptr;  // of its kind
    bool alone = false;              // a secret also where nothing beside it says so
  };
  struct LongerFirst {  // so that no value is taken for another that it holds
    using is_transparent = void;
    bool operator()(std::string_view a, std::string_view b) const {
      return a.size() == b.size() ? a < b : a.size() > b.size();
    }
  };
  using Marks = std::map<std::string, Mark, LongerFirst>;  // by value
  Marks marks_;
  std::set<std::string, std::less<>> custom_stand_ins_;  // the built-in rules see them too
  Counts counts_;
  std::optional<WordFinder> known_;                    // finds values that are secrets alone
  std::vector<const Marks::value_type*> known_marks_;  // by word of known_
  std::vector<bool> known_pieces_;                     // by hash: four bytes that stand in one
};

}  // namespace yeto::data
