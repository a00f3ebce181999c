// SPDX-License-Identifier: Apache-2.0
#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/words.h"
#include "yeto/fleet/catalogue/catalogue.h"
#include "yeto/fleet/plan/calibration.h"
#include "yeto/fleet/plan/quantized_base.h"

namespace yeto::fleet {
namespace {

constexpr std::size_t kRatiosMax = 20;

}  // namespace

std::string card_name(std::string_view told) {
  std::string name = plain_name(told);
  std::replace(name.begin(), name.end(), ' ', '-');
  for (const std::string_view brand : {"nvidia-", "geforce-"}) {
    name.erase(0, name.starts_with(brand) ? brand.size() : 0);
  }
  const Card* const card = catalogue().card(name);
  return card == nullptr ? name : card->name;
}

std::string calibration_key(const ModelShape& model, const TrainShape& train,
                            const Device& device) {
  return strf("{}/{}/{}/{}/{}/{}", model.family, card_name(device.card), device.kernels,
              train.full ? "full" : "lora", base_format_key(model, train),
              train.checkpointing ? "checkpointing" : "plain");
}

Calibration::Calibration(std::string_view lines) {
  for (const std::string& line : split(lines, '\n')) {
    Json row = try_parse_json(line);
    const auto bytes = [&](const char* name) {
      return row[name].is_number() ? row[name].get<double>() : 0;
    };
    if (!row.is_object() || !row["key"].is_string() || bytes("estimate") <= 0 ||
        bytes("measured") <= 0) {
      continue;
    }
    std::vector<double>& ratios = ratios_[row["key"].get<std::string>()];
    ratios.push_back(bytes("measured") / bytes("estimate"));
    if (ratios.size() > kRatiosMax) {
      ratios.erase(ratios.begin());
    }
  }
}

TrainShape Calibration::applied(const ModelShape& model, TrainShape train,
                                const Device& device) const {
  TrainShape way = train;
  for (std::size_t again = 0; again < 2 && !ratios_.empty(); ++again) {
    way.checkpointing = again == 1;
    if (const auto found = ratios_.find(calibration_key(model, way, device));
        found != ratios_.end()) {
      train.kappa[again] = std::clamp(std::ranges::max(found->second), 0.8, 1.5);
    }
  }
  return train;
}

}  // namespace yeto::fleet
