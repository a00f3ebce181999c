// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <cmath>

#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/words.h"
#include "yeto/data/build/cache_folder.h"
#include "yeto/fleet/catalogue/doubts.h"
#include "yeto/fleet/plan/islands.h"
#include "yeto/fleet/shape/market_data.h"

namespace yeto::fleet {
namespace {

constexpr Nanos kTimeout = 120 * kSecond;
constexpr double kAccountFreshS = 300;  // credentials, quotas and scores
constexpr double kPricesFreshS = 7 * 3600;
constexpr double kVendorFreshS = 900;  // of prices that a cloud tells itself
constexpr double kStaleS = 24 * 3600;

Json list_in(const std::string& text, const char* key) {
  const Json list = member(try_parse_json(text), key);
  return list.is_array() ? list : Json::array();
}

// Where a cloud has one name for several cards, only a machine of the tables tells which it is.
const Card* card_of(const Offer& offer, const std::string& name) {
  std::vector<const Card*> named;
  for (const Card& card : catalogue().cards) {
    if (!name.empty() && card.rented_as.of(offer.cloud) == name) {
      named.push_back(&card);
    }
  }
  if (named.size() > 1) {
    std::erase_if(named, [&](const Card* card) {
      return std::ranges::none_of(catalogue().offers, [&](const Offer& known) {
        return known.cloud == offer.cloud && known.instance_type == offer.instance_type &&
               known.card == card->name;
      });
    });
  }
  return named.size() == 1 ? named.front() : nullptr;
}

// A row is up to two offers like `offer`. False if its card is not known.
bool add_offers(const Json& row, Offer offer, std::vector<Offer>& out) {
  offer.region = text_in(row, "region");
  offer.zone = text_in(row, "zone");
  offer.instance_type = text_in(row, "instance_type");
  if (std::string source = text_in(row, "source"); !source.empty()) {
    offer.source = std::move(source);
  }
  offer.vcpus = number_in(row, "vcpus");
  offer.host_gib = number_in(row, "memory_gib");
  const Card* const card = card_of(offer, text_in(row, "accelerator"));
  const double count = number_in(row, "count").value_or(0);
  if (card == nullptr || count < 1 || count > card->per_node_max_at(offer.cloud) ||
      count != std::floor(count)) {
    return card != nullptr;
  }
  offer.card = card->name;
  offer.cards = static_cast<int>(count);
  // What no slot can name cannot be rented: a card without a machine, for one.
  const bool whole = parse_fleet(pinned_to(offer, {.count = offer.cards}).text()).errors.empty();
  for (const bool spot : {false, true}) {
    const std::optional<double> usd_h = number_in(row, spot ? "spot_usd_h" : "on_demand_usd_h");
    if (whole && usd_h && (!spot || catalogue().cloud(offer.cloud)->spot == "yes")) {
      offer.spot = spot;
      offer.usd_h = *usd_h;
      out.push_back(offer);
    }
  }
  return true;
}

}  // namespace

MarketData::MarketData(const FlagValues& flags, std::vector<std::string>& notes, Fetch fetch)
    : flags_(flags),
      notes_(notes),
      fetch_(std::move(fetch)),
      cache_{data::CacheFolder::default_dir() / "clouds"} {}

std::optional<CloudAnswer> MarketData::recall(const CloudQuery& question) const {
  return flags_.on("cache") ? cache_.find(question, wall_now()) : std::nullopt;
}

Result<CloudAnswer> MarketData::call(const CloudQuery& question, double age_s_max) {
  if (const std::optional<CloudAnswer> kept = recall(question); kept && kept->age_s <= age_s_max) {
    return *kept;
  }
  bridge::Bridge& bridge = question.cloud == "modal" ? modal_
                           : question.cloud == "s3"  ? store_
                                                     : sky_;
  YETO_ASSIGN(const std::string text,
              fetch_ ? fetch_(question) : bridge.call(question.method, question.params, kTimeout));
  if (flags_.on("cache") && !flags_.on("dry-run")) {
    static_cast<void>(cache_.store(question, text, wall_now()));
  }
  return CloudAnswer{text, 0};
}

bool MarketData::is_enabled(const std::string& cloud) {
  const auto [known, fresh] = enabled_.emplace(cloud, false);
  if (fresh && !flags_.on("offline")) {
    const Result<CloudAnswer> told =
        call({cloud, "check", Json{{"cloud", cloud}}.dump()}, kAccountFreshS);
    known->second = told.has_value();
    if (!told && told.error().code != ErrorCode::kPermission &&
        told.error().code != ErrorCode::kSetup) {
      notes_.push_back(strf("cannot query {}: {}", cloud, told.error().what));
    }
  }
  return known->second;
}

std::vector<Offer> MarketData::live_offers(const std::string& cloud) {
  const CloudQuery question{cloud, "offers", Json{{"cloud", cloud}}.dump()};
  const bool tells = cloud == "nebius" || cloud == "runpod" || cloud == "verda";
  Result<CloudAnswer> told = call(question, tells ? kVendorFreshS : kPricesFreshS);
  if (!told) {
    notes_.push_back(strf("cannot fetch the prices of {}: {}", cloud, told.error().what));
    told = recall(question).value_or(CloudAnswer{});
  }
  if (std::string note = text_in(try_parse_json(told->text), "note"); !note.empty()) {
    notes_.push_back(std::move(note));
  }
  Offer common;
  common.cloud = cloud;
  common.source = "SkyPilot's catalogue";
  common.age_s = told->age_s;
  common.stale = told->age_s > kStaleS;
  std::vector<Offer> out;
  std::set<std::string> unknown;
  for (const Json& row : list_in(told->text, "offers")) {
    if (member(row, "opted_in") == true) {
      market_->opted_in.insert({text_in(row, "region"), text_in(row, "zone")});
    }
    if (!add_offers(row, common, out)) {
      unknown.insert(text_in(row, "accelerator"));
    }
  }
  if (!unknown.empty() && !flags_.has("gpu")) {
    notes_.push_back(strf("skipped machines on {} with an unknown GPU type: {}", cloud,
                          joined({unknown.begin(), unknown.end()})));
  }
  return out;
}

std::shared_ptr<Market> MarketData::open_market(const std::vector<std::string>& clouds) {
  Catalogue tables = catalogue();
  const std::string oldest = utc_text(wall_now() - (flags_.on("offline") ? 2 : 1) * kStaleS);
  for (Offer& offer : tables.offers) {
    offer.stale = offer.as_of < oldest;
  }
  for (const std::string& cloud : clouds) {
    // Modal has no catalogue to ask.
    const auto live =
        cloud != "modal" && is_enabled(cloud) ? live_offers(cloud) : std::vector<Offer>{};
    std::erase_if(tables.offers,
                  [&](const Offer& one) { return !live.empty() && one.cloud == cloud; });
    tables.offers.insert(tables.offers.end(), live.begin(), live.end());
  }
  mark_doubts(tables);
  market_->offers = std::move(tables.offers);
  return market_;
}

std::string MarketData::bucket_region(const std::string& url) {
  if (Place(url).cloud() != "aws" || !is_enabled("aws")) {
    return "";
  }
  const Json params{{"url", Place(url).root().text()}};
  const std::string text = canonical_json(params);
  const Result<CloudAnswer> told = call({"s3", "region", text}, kAccountFreshS);
  return told ? text_in(try_parse_json(told->text), "region") : "";
}

void MarketData::ask_cloud(const std::string& cloud, const std::vector<Ask>& asks) {
  Json params{{"cloud", cloud}};
  for (const auto& [pool, nodes] : asks) {
    params["asks"].push_back({{"region", pool.region},
                              {"instance_type", pool.instance_type},
                              {"spot", pool.spot},
                              {"nodes", nodes}});
  }
  const Result<CloudAnswer> told =
      call({cloud, "capacity", canonical_json(params)}, kAccountFreshS);
  const Json answers = list_in(told ? told->text : "", "answers");
  if (answers.size() != asks.size()) {
    notes_.push_back(strf("cannot get the availability on {}: {}", cloud,
                          told ? "the response does not match the request" : told.error().what));
    return;
  }
  for (std::size_t i = 0; i < asks.size(); ++i) {
    market_->capacity[asks[i]] = {number_in(answers[i], "score"),
                                  number_in(answers[i], "vcpus_free"),
                                  text_in(answers[i], "quota")};
    for (const Json& zone : member(answers[i], "zones")) {
      if (const std::optional<double> score = number_in(zone, "score")) {
        market_->capacity[asks[i]].zones[text_in(zone, "zone")] = *score;
      }
    }
  }
}

bool MarketData::ask(const std::vector<Ask>& asks, int most) {
  std::map<std::string, std::vector<Ask>> by_cloud;
  bool lacked = false;
  for (const Ask& one : asks) {
    const std::string& cloud = one.pool.cloud;
    if (flags_.on("skip-capacity-check") || catalogue().cloud(cloud)->stock ||
        market_->capacity.contains(one) || !is_enabled(cloud)) {
      continue;
    }
    lacked = true;
    if (cloud != "aws" || aws_asked_ < most) {
      aws_asked_ += cloud == "aws" ? 1 : 0;
      market_->capacity[one] = {};
      by_cloud[cloud].push_back(one);
    }
  }
  for (const auto& [cloud, some] : by_cloud) {
    ask_cloud(cloud, some);
  }
  return lacked;
}

}  // namespace yeto::fleet
