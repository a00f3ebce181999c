// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/rule_report.h"

#include <algorithm>
#include <tuple>
#include <utility>

#include "yeto/base/format.h"

namespace yeto::data {
namespace {

struct RuleInfo {
  std::string_view name;
  bool counts;
  std::string_view words;
};
constexpr RuleInfo kInfo[] = {
#define YETO_RULE(id, name, counts, words) {name, counts, words},
#include "yeto/data/rows/rules.def"
#undef YETO_RULE
};

auto order_of(const RuleEntry& entry) {
  return std::tie(entry.place.source, entry.place.file, entry.place.number, entry.verdict,
                  entry.text);
}

bool is_after(const RowPlace& a, const RowPlace& b) {
  return std::tie(a.source, a.file, a.number) > std::tie(b.source, b.file, b.number);
}

void insert(std::vector<RuleEntry>& first, RuleEntry entry) {
  const auto earlier = [](const RuleEntry& a, const RuleEntry& b) {
    return order_of(a) < order_of(b);
  };
  first.insert(std::upper_bound(first.begin(), first.end(), entry, earlier), std::move(entry));
  first.resize(std::min(first.size(), kListedPerRule));
}

std::string rows_text(std::uint64_t count) {
  return strf("{} row{}", count, count == 1 ? "" : "s");
}

std::string unused_lines(const std::vector<UnusedField>& fields, bool affects_training) {
  std::string out;
  for (const UnusedField& field : fields) {
    if (field.affects_training == affects_training) {
      out += strf("{}{}\n", affects_training ? "  " : "", field.text());
    }
  }
  return out;
}

}  // namespace

bool are_few(std::uint64_t count, std::uint64_t all, double share) {
  return static_cast<double>(count) <= share * static_cast<double>(all) ||
         (count == 1 && all > 1 && share >= kDroppedMaxDefault);
}

std::string_view rule_name(Rule rule) { return kInfo[static_cast<std::size_t>(rule)].name; }

std::optional<Rule> rule_of(std::string_view name) {
  for (std::size_t i = 0; i < kRules; ++i) {
    if (kInfo[i].name == name) {
      return static_cast<Rule>(i);
    }
  }
  return std::nullopt;
}

void RuleReport::add(Rule rule, Verdict verdict, const RowPlace& place, std::string_view text) {
  RuleCount& count = counts_[static_cast<std::size_t>(rule)];
  ++(verdict == Verdict::kDrop ? count.dropped : count.noted);
  if (count.first.size() < kListedPerRule || !is_after(place, count.first.back().place)) {
    insert(count.first, {place, verdict, std::string(text)});
  }
}

std::string UnusedField::text() const {
  const std::string head = strf("{}: unused field `{}` in {}", first.text, name, rows_text(rows));
  if (!affects_training) {
    return head + " (metadata)";
  }
  return strf("{} could change what is trained; {}", head,
              similar.empty() ? "map or ignore it with --data-columns"
                              : strf("did you mean `{}`?", similar));
}

void RuleReport::add_unused(const std::vector<UnusedField>& fields) {
  const auto merge = [](UnusedField& into, const UnusedField& field) {
    if (field.affects_training && !into.affects_training) {
      into.affects_training = true;
      into.first = field.first;
    }
  };
  std::optional<UnusedField> others;
  const auto add_one = [&](const UnusedField& field, std::size_t size_max) {
    const auto known = std::ranges::find(unused_, field.name, &UnusedField::name);
    if (known != unused_.end()) {
      known->rows += field.rows;
      merge(*known, field);
    } else if (unused_.size() < size_max) {
      unused_.push_back(field);
    } else if (others) {
      merge(*others, field);
    } else {
      others = {"(other fields)", field.rows, field.affects_training, "", field.first};
    }
  };
  for (const UnusedField& field : fields) {
    add_one(field, kUnusedFieldsMax);
  }
  if (others) {
    add_one(*others, kUnusedFieldsMax + 1);
  }
}

void RuleReport::join(const RuleReport& other) {
  add_unused(other.unused_);
  read_ += other.read_;
  for (std::size_t i = 0; i < kRules; ++i) {
    counts_[i].noted += other.counts_[i].noted;
    counts_[i].dropped += other.counts_[i].dropped;
    for (const RuleEntry& entry : other.counts_[i].first) {
      insert(counts_[i].first, entry);
    }
  }
}

std::uint64_t RuleReport::dropped() const {
  std::uint64_t sum = 0;
  for (const RuleCount& count : counts_) {
    sum += count.dropped;
  }
  return sum;
}

std::uint64_t RuleReport::noted() const {
  std::uint64_t sum = 0;
  for (const RuleCount& count : counts_) {
    sum += count.noted;
  }
  return sum;
}

Status RuleReport::judge(const Tolerance& tolerance) const {
  // Templates hide earlier reasoning on purpose, as they do at inference. The other notes
  // also come from the template or the length, and no change to a row would avoid them.
  if (tolerance.is_strict) {
    RuleReport refused = *this;
    for (const Rule rule :
         {Rule::kEarlierReasoning, Rule::kCallFormat, Rule::kTurnRewrite, Rule::kTooLong}) {
      refused.counts_[static_cast<std::size_t>(rule)].noted = 0;
    }
    if (refused.noted() + dropped() > 0) {
      return fail(ErrorCode::kData,
                  strf("--strict: {} dropped and {} noted", rows_text(dropped()), refused.noted()),
                  refused.text(), "fix these rows, or remove --strict");
    }
  }
  const auto percent_of = [&](std::uint64_t rows) { return (100 * rows + read_ - 1) / read_; };
  std::uint64_t broken = 0;
  for (std::size_t i = 0; i < kRules; ++i) {
    broken += kInfo[i].counts ? counts_[i].dropped : 0;
  }
  if (!are_few(broken, read_, tolerance.share)) {
    return fail(ErrorCode::kData,
                strf("{} of {} rows are invalid, more than --max-dropped {:.4g}% allows", broken,
                     read_, tolerance.share * 100),
                text(),
                strf("fix them, or raise --max-dropped to {} to train on the remaining rows",
                     percent_of(broken)));
  }
  if (const RuleCount& omits = of(Rule::kTemplateOmits);
      !are_few(omits.noted, read_, std::max(tolerance.share, kDroppedMaxDefault))) {
    const RuleEntry& first = omits.first.front();
    const bool is_reasoning = first.text.find("reasoning") != std::string::npos;
    return fail(
        ErrorCode::kData,
        strf("{} of {} rows would lose a part: {}", omits.noted, read_, first.text),
        first.place.text,
        strf("to train it, choose a model or a --chat-template that renders it\nto train without "
             "it, pass {}",
             is_reasoning ? "--reasoning strip"
                          : strf("--max-dropped {}", percent_of(omits.noted))));
  }
  return Unit{};
}

std::string RuleReport::text(std::size_t listed) const {
  std::string out;
  for (const Verdict verdict : {Verdict::kDrop, Verdict::kNote}) {
    for (std::size_t i = 0; i < kRules; ++i) {
      const RuleCount& count = counts_[i];
      const std::uint64_t met = verdict == Verdict::kDrop ? count.dropped : count.noted;
      if (met == 0) {
        continue;
      }
      out += strf("{} {} by rule {} ({})\n", rows_text(met),
                  verdict == Verdict::kDrop ? "dropped" : "noted", kInfo[i].name, kInfo[i].words);
      if (static_cast<Rule>(i) == Rule::kUnusedField && !unused_.empty()) {
        out += unused_lines(unused_, true);
        continue;
      }
      if (static_cast<Rule>(i) == Rule::kCallFormat) {
        continue;  // It is about the template, and the same for all rows.
      }
      std::size_t shown = 0;
      for (const RuleEntry& entry : count.first) {
        if (entry.verdict == verdict && shown < listed) {
          out += strf("  {}: {}\n", entry.place.text, entry.text);
          ++shown;
        }
      }
      if (met > shown) {
        out += strf("  … and {} more\n", met - shown);
      }
    }
  }
  return out;
}

std::string RuleReport::metadata_text() const { return unused_lines(unused_, false); }

}  // namespace yeto::data
