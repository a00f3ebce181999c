// SPDX-License-Identifier: Apache-2.0
// What `yeto data check` and `yeto data stats` report: the summary of a token cache, and what
// --seq-len and --overlong leave of it. Pure functions.
#pragma once

#include "yeto/data/build/report.h"
#include "yeto/data/plan/samples.h"

namespace yeto::data {

// Each rule that matched a row, and how many rows remain.
std::string check_text(const DataSummary& summary);
std::string length_text(const Samples& samples);
// summary_json() with the key "at_seq_len".
std::string lengths_json(const DataSummary& summary, const Samples& samples);

}  // namespace yeto::data
