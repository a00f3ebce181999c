// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/weight_transfers.h"

#include <algorithm>

#include "yeto/fleet/plan/head.h"

namespace yeto::fleet {
namespace {

// What sync/core asks for and sends.
struct TransferBytes {
  double donated;   // From whichever island connects first.
  double first;     // To each island, before its first step.
  double newcomer;  // To an island that joins later.
  double final;     // To each island.
};

TransferBytes transfer_bytes_of(const Job& job) {
  const double float32 = 4 * job.exchange.values;
  return {.donated = float32,
          .first = job.image_bytes(),
          .newcomer = job.image_bytes(),
          .final = float32};
}

}  // namespace

WeightTransfers weight_transfers(const Job& job, const std::vector<const Island*>& islands) {
  WeightTransfers out;
  if (trains_alone(job.exchange.mode)) {
    return out;
  }
  const TransferBytes bytes = transfer_bytes_of(job);
  const auto rate = [&](double bit_s, std::size_t sharing) {
    return shared_bytes_s(bit_s, static_cast<double>(sharing), job.exchange, job.priors);
  };
  double donor_s = 0;  // Any island may be the donor, so the worst counts.
  double donor_usd = 0;
  double tokens_per_s = 0;
  for (const Island* island : islands) {
    const Link& link = island->pace.link;
    donor_s = std::max(donor_s, bytes.donated / rate(link.up_bit_s, 1));
    donor_usd = std::max(donor_usd, bytes.donated / kGb * island->upload_usd_gb);

    const double down_bytes_s = rate(link.down_bit_s, islands.size());
    out.first_s = std::max(out.first_s, bytes.first / down_bytes_s);
    out.first_usd += bytes.first / kGb * island->download_usd_gb;
    out.final_s = std::max(out.final_s, bytes.final / down_bytes_s);
    out.final_usd += bytes.final / kGb * island->download_usd_gb;

    const double bytes_h = island->reclaims.rate_h * bytes.newcomer;
    out.newcomers_usd_h += bytes_h / kGb * island->download_usd_gb;
    out.newcomers_share += island->pace.tokens_per_s * bytes_h / rate(link.down_bit_s, 1) / kHour;
    tokens_per_s += island->pace.tokens_per_s;
  }
  out.first_s += donor_s;
  out.first_usd += donor_usd;
  out.newcomers_share /= tokens_per_s;
  return out;
}

}  // namespace yeto::fleet
