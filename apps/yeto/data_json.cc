// SPDX-License-Identifier: Apache-2.0
#include "data.h"
#include "yeto/base/json_impl.h"

namespace yeto::apps {

using Json = nlohmann::ordered_json;

std::string with_lengths(const std::string& summary, const data::LengthReport& report,
                         const data::SampleOptions& options) {

  Json lost = Json::object();
  for (std::size_t i = 0; i < data::kLosses; ++i) {
    if (report.lost[i] > 0) {
      lost[std::string(data::loss_name(static_cast<data::Loss>(i)))] = {
          {"rows", report.lost[i]}, {"first", report.listed[i]}};
    }
  }
  Json out = Json::parse(summary);
  out["at_seq_len"] = {{"seq_len", options.seq_len},       {"rows_above", report.above},
                       {"samples", report.samples},        {"tokens", report.sample_tokens},
                       {"targets", report.sample_targets}, {"lost", std::move(lost)}};
  return out.dump(2, ' ', false, Json::error_handler_t::replace) + "\n";
}

}  // namespace yeto::apps
