// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/build/preview_reader.h"

#include <algorithm>
#include <set>
#include <utility>

#include "yeto/base/format.h"

namespace yeto::data {
namespace {

class PreviewReader {
 public:
  PreviewReader(EncodedRows& rows, const PreviewSelection& selection, const ShowRow& show)
      : rows_(&rows), selection_(selection), rule_(selection.rule), show_(show) {}

  Result<std::string> run() {
    while (left() > 0) {
      YETO_ASSIGN(const std::optional<TokenRow> row, rows_->next());
      if (!row) {
        ended_ = true;
        break;
      }
      if (is_wanted(*row)) {
        YETO_ASSIGN(std::vector<PreviewRow> samples, preview_rows(*row, *rows_));
        ++found_;
        show(std::move(samples));
      }
    }
    std::vector<PreviewRow> unseen = verdicts();
    if (found_ == 0 && unseen.empty()) {
      if (selection_.row && rule_.empty()) {
        return fail(ErrorCode::kNotFound, strf("no row has the number {}", *selection_.row),
                    "--row",
                    "rows are numbered as in error messages; in a table, the header is line 1 and "
                    "the first row is 2; --rows 1 shows the first row of any file");
      }
      return fail(ErrorCode::kNotFound, "no row to show",
                  selection_.row  ? strf("--row {}", *selection_.row)
                  : rule_.empty() ? "--data"
                                  : strf("--rule {}", rule_),
                  "yeto data check lists the rows that each rule matched");
    }
    show(std::move(unseen));
    return sums();
  }

 private:
  // How many rows are still to be shown.
  std::size_t left() const { return (selection_.row ? 1 : selection_.rows) - found_; }

  bool is_row(const RowPlace& place) const {
    return !selection_.row || static_cast<std::int64_t>(place.number) == *selection_.row;
  }

  bool is_wanted(const TokenRow& row) const {
    const auto is_rule = [&](const RuleNote& note) { return note.rule == rule_; };
    return rule_.empty() || (rule_ == "order" && !row.row.odd_order.empty()) ||
           (rule_ == "tail" && !row.row.tail.empty()) ||
           std::ranges::any_of(
               row.row.notes, [&](const RowNote& note) { return rule_name(note.rule) == rule_; }) ||
           (row.encoded.dropped && is_rule(*row.encoded.dropped)) ||
           std::any_of(row.encoded.notes.begin(), row.encoded.notes.end(), is_rule);
  }

  void show(std::vector<PreviewRow> samples) {
    for (PreviewRow& sample : samples) {
      tokens_ += sample.tokens;
      targets_ += sample.targets;
      if (sample.tokens > 0) {
        lengths_.push_back(sample.tokens);
      }
      for (const RuleNote& note : sample.notes) {
        told_.insert({sample.place, note.rule});
      }
      if (sample.dropped) {
        told_.insert({sample.place, sample.dropped->rule});
      }
      show_(std::move(sample), rows_->greeting().method);
    }
  }

  // Rows that the reader itself dropped never come as tokens: only their verdicts are left.
  std::vector<PreviewRow> verdicts() const {
    std::vector<PreviewRow> out;
    for (std::size_t i = 0; ended_ && i < kRules; ++i) {
      const std::string rule(rule_name(static_cast<Rule>(i)));
      for (const RuleEntry& entry : rows_->report().of(static_cast<Rule>(i)).first) {
        if (!is_row(entry.place) || (!rule_.empty() && rule != rule_) || out.size() >= left() ||
            told_.contains({entry.place.text, rule})) {
          continue;
        }
        PreviewRow& row = out.emplace_back();
        row.place = entry.place.text;
        if (entry.verdict == Verdict::kDrop) {
          row.dropped = RuleNote{rule, entry.text};
        } else {
          row.notes = {{rule, entry.text}};
        }
      }
    }
    return out;
  }

  std::string sums() {
    const bool all = ended_ && rule_.empty() && !selection_.row;
    const double share =
        static_cast<double>(targets_) / static_cast<double>(std::max<std::uint64_t>(1, tokens_));
    std::string out = strf("{}{} row{}: {} tokens, {} trained ({:.1f} %)", all ? "all " : "",
                           found_, found_ == 1 ? "" : "s", tokens_, targets_, 100 * share);
    if (lengths_.size() > 1) {
      std::sort(lengths_.begin(), lengths_.end());
      out +=
          strf("; median length {}, max {}", lengths_[(lengths_.size() - 1) / 2], lengths_.back());
    }
    return out + (all ? rules_met() : "") + "\n" + context_note();
  }

  std::string context_note() const {
    const std::uint32_t context = rows_->greeting().context;
    if (context == 0 || lengths_.empty() || std::ranges::max(lengths_) <= context) {
      return "";
    }
    return strf(
        "note: a row is longer than the model's context of {0} tokens. By default, SFT splits it; "
        "to see the parts, pass --overlong parts --seq-len {0}\n",
        context);
  }

  std::string rules_met() const {
    std::string out;
    for (std::size_t i = 0; i < kRules; ++i) {
      const auto rule = static_cast<Rule>(i);
      const RuleCount& count = rows_->report().of(rule);
      if (count.noted + count.dropped > 0) {
        out += strf("{} {} {}", out.empty() ? "; rules matched:" : ",", rule_name(rule),
                    count.noted + count.dropped);
      }
    }
    return out;
  }

  EncodedRows* const rows_;
  const PreviewSelection& selection_;
  const std::string& rule_;
  const ShowRow& show_;
  std::set<std::pair<std::string, std::string>> told_;  // place and rule of what was shown
  std::vector<std::uint32_t> lengths_;
  std::size_t found_ = 0;
  std::uint64_t tokens_ = 0;
  std::uint64_t targets_ = 0;
  bool ended_ = false;
};

}  // namespace

Result<std::string> read_preview(BuildRecipe recipe, EncodeOptions options,
                                 const PreviewSelection& selection, const ShowRow& show) {
  recipe.rows.digests = false;  // A digest would need the whole file.
  options.batch_rows = 4;       // The user is waiting for the first row.
  if (const std::optional<std::int64_t> number = selection.row) {
    options.batch_rows = 1;
    options.is_wanted = [number](const NormalRow& row) {
      return std::cmp_equal(row.place.number, *number);
    };
  }
  YETO_ASSIGN(const auto rows, EncodedRows::open(recipe, std::move(options)));
  return PreviewReader(*rows, selection, show).run();
}

}  // namespace yeto::data
