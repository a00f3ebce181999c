// SPDX-License-Identifier: Apache-2.0
// Keeps the answers of clouds (prices, quotas, credential checks) on disk. Thread-safe; several
// processes may share the folder. Times are wall seconds.
#pragma once

#include <filesystem>
#include <optional>
#include <string>

#include "yeto/base/result.h"

namespace yeto::fleet {

struct CloudQuery {
  std::string cloud;
  std::string method;
  std::string params;  // JSON, as the bridge takes it.
};

struct CloudAnswer {
  std::string text;
  double age_s = 0;
};

// At most 256 files for each method of a cloud; beyond that, one query replaces another.
struct PriceCache {
  std::filesystem::path dir;

  // Nothing if the answer is missing, damaged, or dated in the future.
  std::optional<CloudAnswer> find(const CloudQuery& query, double now) const;
  Status store(const CloudQuery& query, const std::string& text, double now) const;
};

}  // namespace yeto::fleet
