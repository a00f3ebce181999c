// SPDX-License-Identifier: Apache-2.0
// An island as it would run: on which machines, at what price, how it fits and how fast it is. Pure
// functions.
#pragma once

#include <memory>
#include <optional>
#include <string>

#include "yeto/fleet/catalogue/catalogue.h"
#include "yeto/fleet/plan/calibration.h"
#include "yeto/fleet/plan/history.h"
#include "yeto/fleet/plan/market.h"
#include "yeto/fleet/plan/workload.h"
#include "yeto/fleet/spec/gpu.h"
#include "yeto/fleet/spec/hosts.h"
#include "yeto/fleet/spec/lasting_place.h"

namespace yeto::fleet {

// Until the first step, on a machine that has its packages and the weights. It is assumed.
inline constexpr double kLoadS = 120;

// Lives as long as the program.
std::shared_ptr<const Market> market_of_tables();

// A search sizes the same GPUs thousands of times, for each region, price and budget. This keeps
// the results for one model and one set of priors: an entry for each kind of machine and batch.
struct SizedGpus;
std::shared_ptr<SizedGpus> make_sized_gpus();

// A workload together with the surroundings in which it would run.
struct Job : Workload {
  Calibration calibration;
  History history;
  std::string syncer_cloud = "aws";
  std::string syncer_region = "us-west-2";
  // Told by the user; else by where island and syncer are.
  std::optional<double> up_bit_s;
  std::optional<double> down_bit_s;
  std::optional<double> round_trip_s;
  double host_gb = 0;            // memory of this machine for each island on it
  std::vector<KnownHost> hosts;  // for their prices
  Priors priors;
  std::shared_ptr<const Market> market = market_of_tables();  // islands point into it
  std::shared_ptr<SizedGpus> sized_gpus;                      // May be null.
  bool doubtful = false;         // prices that are not believed count too
  bool guesses_egress = false;   // An unknown egress price counts as that of AWS.
  bool head_must_build = false;  // It compiles Yeto before the islands are rented.

  // In the head's region. The launching machine downloads the checkpoint from it after the run.
  bool has_temporary_bucket() const {
    return copies.wants_temporary_bucket && can_create_bucket(syncer_cloud);
  }
};

// Between an island and a store. A price is that of the end which sends.
struct StorePath {
  Link link;
  std::optional<double> up_usd_gb;
  std::optional<double> down_usd_gb;
};

// What passes.h estimates for one GPU of an island that trains with PyTorch.
struct PassTimes {
  TrainShape usual;         // The average pass.
  double token_s = 0;       // In the job's steps.
  double full_token_s = 0;  // In steps that keep the GPU busy.
  double shortest_step_s = 0;
  double busy = 1;  // The share of the full speed that the job's steps reach.
  // The time of a pass with FlashAttention-2 over the estimate. That kernel remains if the fastest
  // one fails its start-up check.
  double slow_kernel_ratio = 1;
  bool sets_speed = false;  // No MFU was measured or given.
};

// What the PyTorch learner does so that the longest row fits, or keeps no GPU waiting.
struct LongRows {
  double gpus = 1;  // These two as in SplitPlan.
  double above_tokens = 0;
  bool is_tiled = false;
  double offloaded_layers = 0;
  double offloaded_bytes = 0;  // Of each GPU.
  OffloadedWeights weights = {};

  double host_bytes() const { return offloaded_bytes + weights.host_bytes; }
  bool any() const { return gpus > 1 || is_tiled || offloaded_layers > 0; }
};

struct Island {
  Slot slot;
  const Offer* offer = nullptr;           // of the market; null if nobody rents the machines out
  std::optional<double> usd_h;            // of all its machines; nothing if no price is known
  std::optional<double> usd_h_on_demand;  // to compare with
  std::optional<double> memory_gb;        // of a card; nothing if only its host knows it
  Capacity capacity;
  Fitted fitted;
  std::optional<PassTimes> times;
  LongRows long_rows;
  std::string backend;           // These three are set only in SFT.
  std::optional<Layout> layout;  // Of Megatron-Core on GPUs.
  std::string refusal;           // Why its backend cannot train the model, whatever the memory.
  double tflops = 0;             // that training gets of its cards; 0: their peak is not known
  Pace pace;
  double live = 1;               // share of the time in which it is there
  double egress_usd = 0;         // for one merge of all fragments, of the ends whose price is known
  bool egress_known = true;      // both are
  double snapshots_usd_h = 0;    // For their copies to a bucket.
  double snapshot_upload_s = 0;  // Of one such copy; 0 without a bucket.
  double cut_usd = 0;            // For sending one cut of an RL trainer to the head.
  double upload_usd_gb = 0;      // For what it sends to the syncer.
  double download_usd_gb = 0;    // For sending it a checkpoint.
  double host_need_gb = 0;       // of a node, beside its cards
  std::optional<double> host_gb;  // that it has
  Learned mfu;
  Learned provision_s;
  Learned setup_s;
  Reclaims reclaims;
  int link_records = 0;
  RlUse rl;  // These two are set only in RL.
  StorePath store;

  double usable_host_gb() const;
  bool fits_host() const;  // true where its memory is not known
  // Also true if it needs the share that a plan keeps free. The learner never offloads into that.
  bool may_fit_host() const;
  double merges_usd_h(const Share& share) const {
    return share.merges_h * (egress_usd + share.image_bytes / kGb * download_usd_gb);
  }
  double start_s() const { return provision_s.value + setup_s.value; }
};

// Dollars per GB; see Job::guesses_egress.
std::optional<double> egress_price(const Job& job, const std::string& cloud, Reach reach);
// A bucket whose region is not known counts as being in another one.
Reach reach_of_bucket(const Bucket& bucket, const std::string& cloud, const std::string& region);
// As egress_price(), but traffic between a bucket and the machines of its region is free.
std::optional<double> bucket_price(const Job& job, const std::string& sender, Reach reach);
// A folder is taken to be on the island's own network.
StorePath store_path(const Job& job, const Slot& slot, const Bucket& bucket);
// The syncer's checkpoints on their way to the bucket, if a fragment is merged every `interval_s`.
// The price is 0 where it is not known.
double checkpoint_bytes_h(const Job& job, double interval_s);
double checkpoint_usd_h(const Job& job, double interval_s);
// What the head pays for a GB that it copies to that bucket.
double head_upload_usd_gb(const Job& job);

// What training may take of a device's memory.
double usable_bytes(const Island& island);

// Dollars an hour for the slot's machines; nothing if it does not allow the offer.
std::optional<double> price_of(const Slot& slot, const Offer& offer);

// The slot on machines of that offer, or on machines that are not rented. A backend or parallel
// sizes that the planner chooses become options of the island's slot.
Island make_island(const Job& job, const Slot& slot, const Offer* offer);

// What the same machines cost that are never taken back; nothing if no price is known.
std::optional<double> on_demand_usd_h(const Job& job, const Slot& slot);

// The slot so that it names the offer exactly; its other options stay.
Slot pinned_to(const Offer& offer, Slot slot);

// The slot and its alternatives, each by itself.
std::vector<Slot> choices_of(const Slot& slot);

// The islands that a slot can become, in the order to try: by alternative, then by price. Spot
// where there is any, unless it says on-demand. About `most`, of which each alternative has a
// share.
std::vector<Island> ways_to_rent(const Job& job, const Slot& slot, std::size_t most);

// The first of them; else one at a price in doubt; else one without a price.
Island rent_island(const Job& job, const Slot& slot);

}  // namespace yeto::fleet
