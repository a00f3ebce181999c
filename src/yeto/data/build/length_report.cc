// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/build/length_report.h"

#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/base/json_output.h"

namespace yeto::data {

std::string check_text(const DataSummary& summary) {
  const std::string rules = summary.meta.rules.text();
  return strf("{}{} of {} rows can be trained{}\n", rules, summary.source_rows, summary.rows_read,
              rules.empty() ? "; no rule matched any row" : "");
}

std::string length_text(const Samples& samples) {
  constexpr std::size_t kExamples = 5;
  const LengthReport& report = samples.report();
  std::string out =
      strf("rows longer than {} tokens: {}; trained tokens kept: {} of {}\n",
           samples.options().seq_len, report.above, report.sample_targets, report.targets);
  for (std::size_t i = 0; i < kLosses; ++i) {
    if (report.lost[i] > 0) {
      out +=
          strf("dropped by rule {}: {}, such as", loss_name(static_cast<Loss>(i)), report.lost[i]);
      for (std::size_t k = 0; k < std::min(report.listed[i].size(), kExamples); ++k) {
        out += (k == 0 ? " " : ", ") + report.listed[i][k];
      }
      out += "\n";
    }
  }
  return out;
}

std::string lengths_json(const DataSummary& summary, const Samples& samples) {
  const LengthReport& report = samples.report();
  OrderedJson lost = OrderedJson::object();
  for (std::size_t i = 0; i < kLosses; ++i) {
    if (report.lost[i] > 0) {
      lost[std::string(loss_name(static_cast<Loss>(i)))] = {{"rows", report.lost[i]},
                                                            {"first", report.listed[i]}};
    }
  }
  OrderedJson out = OrderedJson::parse(summary_json(summary));
  out["at_seq_len"] = {{"seq_len", samples.options().seq_len},
                       {"rows_above", report.above},
                       {"samples", report.samples},
                       {"tokens", report.sample_tokens},
                       {"targets", report.sample_targets},
                       {"lost", std::move(lost)}};
  return json_document(out);
}

}  // namespace yeto::data
