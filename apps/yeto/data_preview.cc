// SPDX-License-Identifier: Apache-2.0
// `yeto data preview`: rows as they are trained. Reads only as far as it must, and keeps nothing.
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <set>
#include <utility>

#include "data.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/bridge/cancel_scope.h"
#include "yeto/data/build/encoded_rows.h"
#include "yeto/data/build/preview.h"
#include "yeto/fleet/spec/nearest.h"

namespace yeto::apps {
namespace {

bool has_colours() {
  const char* terminal = std::getenv("TERM");
  return ::isatty(STDOUT_FILENO) != 0 && std::getenv("NO_COLOR") == nullptr &&
         (terminal == nullptr || std::string_view(terminal) != "dumb");
}

class Preview {
 public:
  explicit Preview(const VerbLine& line)
      : line_(line), rule_(line.values.text("rule")), html_(line.values.text("html")) {}

  Result<int> run() {
    YETO_TRY(check_rule());
    YETO_ASSIGN(data::BuildRecipe recipe, data::recipe_of(data_flags(line_.values)));
    recipe.rows.digests = false;  // files are not read whole
    data::EncodeOptions options;
    options.batch_rows = 4;  // the first row is waited for
    options.still_wanted = [] {
      return interrupted() ? Status(fail(ErrorCode::kClosed, "interrupted")) : Status(Unit{});
    };
    YETO_ASSIGN(rows_, data::EncodedRows::open(recipe, std::move(options)));
    while (left() > 0) {
      YETO_ASSIGN(const std::optional<data::TokenRow> row, rows_->next());
      if (!row) {
        ended_ = true;
        break;
      }
      if (is_wanted(*row)) {
        YETO_ASSIGN(std::vector<data::PreviewRow> samples, data::preview_rows(*row, *rows_));
        ++found_;
        show(std::move(samples));
      }
    }
    return finish();
  }

 private:
  Status check_rule() const {
    if (rule_.empty() || data::rule_of(rule_)) {
      return Unit{};
    }
    std::vector<std::string> names;
    for (std::size_t i = 0; i < data::kRules; ++i) {
      names.emplace_back(data::rule_name(static_cast<data::Rule>(i)));
    }
    return fail(ErrorCode::kType, strf("there is no rule \"{}\"", rule_), "--rule",
                strf("rules: {}", fleet::or_list(names)));
  }

  // How many rows are still to be shown.
  std::size_t left() const {
    const auto most = line_.values.has("row") ? 1U : line_.values.integer("rows");
    return static_cast<std::size_t>(most) - found_;
  }

  bool is_row(const data::RowPlace& place) const {
    return !line_.values.has("row") ||
           static_cast<std::int64_t>(place.number) == line_.values.integer("row");
  }

  bool is_wanted(const data::TokenRow& row) const {
    const auto is_rule = [&](const data::RuleNote& note) { return note.rule == rule_; };
    if (!is_row(row.row.place)) {
      return false;
    }
    return rule_.empty() || (rule_ == "order" && !row.row.odd_order.empty()) ||
           (rule_ == "tail" && !row.row.tail.empty()) ||
           (row.encoded.dropped && is_rule(*row.encoded.dropped)) ||
           std::any_of(row.encoded.notes.begin(), row.encoded.notes.end(), is_rule);
  }

  bool collects() const { return line_.json || !html_.empty(); }

  void show(std::vector<data::PreviewRow> samples) {
    for (data::PreviewRow& sample : samples) {
      tokens_ += sample.tokens;
      targets_ += sample.targets;
      if (sample.tokens > 0) {
        lengths_.push_back(sample.tokens);
      }
      for (const data::RuleNote& note : sample.notes) {
        told_.insert({sample.place, note.rule});
      }
      if (sample.dropped) {
        told_.insert({sample.place, sample.dropped->rule});
      }
      if (!collects()) {
        std::printf("%s\n",
                    data::preview_text(sample, rows_->greeting().method, has_colours()).c_str());
        std::fflush(stdout);
      } else {
        shown_.push_back(std::move(sample));
      }
    }
  }

  // Rows that the reader itself dropped never come as tokens: only their verdicts are left.
  std::vector<data::PreviewRow> verdicts() const {
    std::vector<data::PreviewRow> out;
    for (std::size_t i = 0; ended_ && i < data::kRules; ++i) {
      const std::string rule(data::rule_name(static_cast<data::Rule>(i)));
      for (const data::RuleEntry& entry : rows_->report().of(static_cast<data::Rule>(i)).first) {
        if (!is_row(entry.place) || (!rule_.empty() && rule != rule_) || out.size() >= left() ||
            told_.contains({entry.place.text, rule})) {
          continue;
        }
        data::PreviewRow& row = out.emplace_back();
        row.place = entry.place.text;
        if (entry.verdict == data::Verdict::kDrop) {
          row.dropped = data::RuleNote{rule, entry.text};
        } else {
          row.notes = {{rule, entry.text}};
        }
      }
    }
    return out;
  }

  std::string sums() {
    const bool all = ended_ && rule_.empty() && !line_.values.has("row");
    const double share =
        static_cast<double>(targets_) / static_cast<double>(std::max<std::uint64_t>(1, tokens_));
    std::string out = strf("{}{} row{}: {} tokens, {} targets ({:.1f} %)", all ? "all " : "",
                           found_, found_ == 1 ? "" : "s", tokens_, targets_, 100 * share);
    if (lengths_.size() > 1) {
      std::sort(lengths_.begin(), lengths_.end());
      out += strf("; half of them up to {} tokens, the longest {}",
                  lengths_[(lengths_.size() - 1) / 2], lengths_.back());
    }
    return out + (all ? rules_met() : "") + "\n";
  }

  std::string rules_met() const {
    std::string out;
    for (std::size_t i = 0; i < data::kRules; ++i) {
      const auto rule = static_cast<data::Rule>(i);
      const data::RuleCount& count = rows_->report().of(rule);
      if (count.noted + count.dropped > 0) {
        out += strf("{} {} {}", out.empty() ? "; rules met:" : ",", data::rule_name(rule),
                    count.noted + count.dropped);
      }
    }
    return out;
  }

  Result<int> finish() {
    std::vector<data::PreviewRow> unseen = verdicts();
    if (found_ == 0 && unseen.empty()) {
      return fail(ErrorCode::kNotFound, "no row to show",
                  line_.values.has("row") ? strf("--row {}", line_.values.text("row"))
                  : rule_.empty()         ? "--data"
                                          : strf("--rule {}", rule_),
                  "yeto data check lists the rows that rules met");
    }
    show(std::move(unseen));
    const std::string& method = rows_->greeting().method;
    if (line_.json) {
      print_answer(data::preview_json(shown_, method));
    }
    if (!html_.empty()) {
      YETO_TRY(write_file_atomic(html_, data::preview_html(shown_, "What is trained", method)));
    }
    if (!line_.json) {
      std::fputs(sums().c_str(), stdout);
    }
    return 0;
  }

  const VerbLine& line_;
  const std::string rule_;
  const std::string html_;
  std::unique_ptr<data::EncodedRows> rows_;
  std::vector<data::PreviewRow> shown_;                 // where they are written together
  std::set<std::pair<std::string, std::string>> told_;  // place and rule of what was shown
  std::vector<std::uint32_t> lengths_;
  std::size_t found_ = 0;
  std::uint64_t tokens_ = 0;
  std::uint64_t targets_ = 0;
  bool ended_ = false;
};

}  // namespace

int preview_data(const VerbLine& line) {
  catch_interrupt();
  const bridge::CancelScope scope(interrupted);
  const Result<int> done = Preview(line).run();
  if (!done) {
    return interrupted() ? kInterrupted : report(done.error(), line.json);
  }
  return *done;
}

}  // namespace yeto::apps
