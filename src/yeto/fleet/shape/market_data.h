// SPDX-License-Identifier: Apache-2.0
// What the clouds say to a plan: credentials, prices, free machines. By the bridges, and kept for a
// while in the cache folder. Nothing fails: what cannot be had stays unknown, with a note. One
// thread.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "yeto/bridge/bridge.h"
#include "yeto/config/flags.h"
#include "yeto/fleet/plan/market.h"
#include "yeto/fleet/shape/price_cache.h"
#include "yeto/fleet/spec/gpu.h"

namespace yeto::fleet {

class MarketData {
 public:
  using Fetch = std::function<Result<std::string>(const CloudQuery&)>;
  // `flags` and `notes` must outlive it. Without `fetch`, queries go to the clouds' SDKs.
  MarketData(const FlagValues& flags, std::vector<std::string>& notes, Fetch fetch = {});

  // It has taken the credentials. Never with --offline.
  bool is_enabled(const std::string& cloud);
  // With the live prices of those of these clouds that are enabled. Called once.
  std::shared_ptr<Market> open_market(const std::vector<std::string>& clouds);
  // Adds to that market what it lacks of `asks`, until it has `most` of AWS. False if it lacked
  // nothing that could be asked.
  bool ask(const std::vector<Ask>& asks, int most);
  // Of an s3:// URL, if AWS is enabled and tells it; else empty.
  std::string bucket_region(const std::string& url);

 private:
  std::optional<CloudAnswer> recall(const CloudQuery& question) const;
  // From the cache if it is no older than `age_s_max`.
  Result<CloudAnswer> call(const CloudQuery& question, double age_s_max);
  std::vector<Offer> live_offers(const std::string& cloud);
  void ask_cloud(const std::string& cloud, const std::vector<Ask>& asks);

  const FlagValues& flags_;
  std::vector<std::string>& notes_;
  const Fetch fetch_;
  const PriceCache cache_;
  bridge::Bridge sky_{{"sky", {}}};
  bridge::Bridge modal_{{"modal", {}}};
  bridge::Bridge store_{{"store", {}}};
  std::map<std::string, bool> enabled_;
  int aws_asked_ = 0;
  std::shared_ptr<Market> market_ = std::make_shared<Market>();
};

}  // namespace yeto::fleet
