// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/market.h"

#include <algorithm>
#include <string_view>

namespace yeto::fleet {

bool Market::lacks_region(const Offer& offer) const {
  // AWS disables by default every region that it has opened since 20 March 2019.
  constexpr std::string_view kEnabledByDefault[] = {
      "ap-northeast-1", "ap-northeast-2", "ap-northeast-3", "ap-south-1", "ap-southeast-1",
      "ap-southeast-2", "ca-central-1",   "eu-central-1",   "eu-north-1", "eu-west-1",
      "eu-west-2",      "eu-west-3",      "sa-east-1",      "us-east-1",  "us-east-2",
      "us-west-1",      "us-west-2"};
  return offer.cloud == "aws" && std::ranges::count(kEnabledByDefault, offer.region) == 0 &&
         !opted_in.contains(offer.region);
}

// The id of an ordinary zone is like use1-az6. A Local Zone is use1-atl2-az1, and a Wavelength Zone
// use1-wl1-bos-wlz1.
bool Market::lacks_zone(const Offer& offer) const {
  return offer.cloud == "aws" && std::ranges::count(offer.zone, '-') > 1 &&
         !opted_in.contains(offer.zone);
}

}  // namespace yeto::fleet
