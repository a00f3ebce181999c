// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/catalogue/doubts.h"

#include <algorithm>
#include <map>
#include <tuple>
#include <utility>

#include "yeto/base/format.h"

namespace yeto::fleet {
namespace {

constexpr double kLowest = 0.25;
constexpr double kHighest = 6;
constexpr std::size_t kOffersMin = 3;  // for a median of one card

using Prices = std::vector<double>;

// Cards are as fast in memory as others of their class: from 3000, 1500, 700, 300 GB/s, and below.
int bandwidth_class(const Card& card) {
  const double speed = card.bandwidth_gb_s.value_or(0);
  return speed >= 3000 ? 0 : speed >= 1500 ? 1 : speed >= 700 ? 2 : speed >= 300 ? 3 : 4;
}

double median(Prices prices) {
  const auto middle = prices.begin() + static_cast<std::ptrdiff_t>(prices.size() / 2);
  std::nth_element(prices.begin(), middle, prices.end());
  return *middle;
}

void doubt(Offer& offer, std::string why) {
  if (offer.doubt.empty()) {
    offer.doubt = std::move(why);
  }
}

// What must differ for two offers to be two machines.
auto machine(const Offer& offer) {
  return std::tie(offer.cloud, offer.region, offer.zone, offer.instance_type, offer.card,
                  offer.cards);
}

void compare_with_equals(std::vector<Offer>& offers) {
  std::map<decltype(machine(offers.front())), std::pair<Offer*, Offer*>> seen;
  for (Offer& offer : offers) {
    auto& [on_demand, spot] = seen[machine(offer)];
    Offer*& same = offer.spot ? spot : on_demand;
    if (same != nullptr && same->usd_h != offer.usd_h) {
      Offer& cheaper = offer.usd_h < same->usd_h ? offer : *same;
      doubt(cheaper, "the same instance is also listed at a higher price");
      same = &cheaper == &offer ? same : &offer;
    } else {
      same = &offer;
    }
    if (on_demand != nullptr && spot != nullptr && spot->usd_h > on_demand->usd_h) {
      doubt(*spot, "the spot price exceeds the on-demand price");
    }
  }
}

}  // namespace

void mark_doubts(Catalogue& catalogue) {
  const auto usd_per_tflop = [&](const Offer& offer) {
    return offer.usd_h / (offer.cards * catalogue.card(offer.card)->tflops.value_or(1));
  };
  std::map<std::pair<std::string, bool>, Prices> by_card;
  std::map<std::pair<int, bool>, Prices> by_class;
  for (const Offer& offer : catalogue.offers) {
    const double price = usd_per_tflop(offer);
    by_card[{offer.card, offer.spot}].push_back(price);
    by_class[{bandwidth_class(*catalogue.card(offer.card)), offer.spot}].push_back(price);
  }
  for (Offer& offer : catalogue.offers) {
    const Prices& own = by_card[{offer.card, offer.spot}];
    const double usual =
        median(own.size() >= kOffersMin
                   ? own
                   : by_class[{bandwidth_class(*catalogue.card(offer.card)), offer.spot}]);
    const double ratio = usual > 0 ? usd_per_tflop(offer) / usual : 1;
    if (offer.usd_h <= 0) {
      doubt(offer, "the listed price is zero");
    } else if (ratio < kLowest || ratio > kHighest) {
      doubt(offer, strf("{:.2g} times the usual price of such a GPU", ratio));
    }
  }
  if (!catalogue.offers.empty()) {
    compare_with_equals(catalogue.offers);
  }
}

}  // namespace yeto::fleet
