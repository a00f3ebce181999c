// SPDX-License-Identifier: Apache-2.0
// How fast islands train, alone and together, and what that is worth: the speed of one island that
// would learn as much. Pure functions.
#pragma once

#include <array>
#include <optional>
#include <span>
#include <string_view>
#include <vector>

#include "yeto/base/exchange_mode.h"
#include "yeto/fleet/catalogue/catalogue.h"
#include "yeto/fleet/plan/memory.h"

namespace yeto::fleet {

// The shortest automatic interval between merges of weights.
inline constexpr double kIntervalStepsMin = 6;

inline constexpr double kHour = 3600;
inline constexpr double kQ4Bytes = 0.516;  // Of a value in 4-bit codes, with its share of a scale.
inline constexpr double kQ2Bytes = 0.266;
// With a smaller global batch, islands do not train during the round trip of a gradient.
inline constexpr double kSamplesPerGpuMin = 2;

struct Priors {
#define YETO_PRIOR(name, value, meaning) double name = value;
#include "yeto/fleet/plan/priors.def"
#undef YETO_PRIOR
};

// How the islands exchange what they learn.
struct Exchange {
  double values = 0;    // trained ones
  double bytes_up = 4;  // of a value, to the syncer
  double bytes_down = 4;
  double interval_steps = 24;  // between merges of one fragment
  double fragments = 8;
  double pipeline = 2;                         // rounds in flight
  double max_lag = 2;                          // merges by which a push may be late
  int quorum = 0;                              // 0: by the number of islands
  bool everybody = false;                      // in its place: all of them
  bool lockstep = false;                       // all take the same steps, and wait for each round
  double streams = 4;                          // connections of an island
  ExchangeMode mode = ExchangeMode::kWeights;  // With kNone, `bytes_up` are those of the state.
  bool to_bucket = false;  // That state goes straight to the bucket, and not to the syncer.
  double batch = 0;        // Samples of a step on all islands; 0: the islands' own steps together.
  double sample_tokens = 1;
  double samples_per_gpu = 0;    // The batch has at least so many samples for each GPU.
  bool batch_is_capped = false;  // An island's part of it is at most its own step.
  HeadType head = {};            // The syncer's machine.

  double bytes_both() const { return values * (bytes_up + bytes_down); }
  // Whether the syncer takes slow islands out of its rounds, and merges their work when it comes.
  bool spares_slow_islands() const { return quorum == 0 && !everybody && !lockstep && max_lag > 0; }
};

// The limits of a job, as far as they are known. It ends at the first.
struct JobSize {
  std::optional<double> tokens = {};
  std::optional<double> steps = {};   // Optimizer steps per island.
  std::optional<double> rounds = {};  // Of RL, or else merges of a fragment.
  std::optional<int> gpus_max = {};   // That the data can keep busy.
  double encoding_s = 0;              // GPU seconds to encode all images and captions.
  bool shares_encodings = false;      // Otherwise each machine spends them.
  double epoch_tokens = 0;
  double heldout_tokens = 0;  // Of one evaluation.
};

struct Link {
  double up_bit_s = 0;
  double down_bit_s = 0;
  double round_trip_s = 0;
  bool operator==(const Link&) const = default;
};

// One island by itself.
struct Pace {
  double tokens_per_s = 0;  // what is left of it by goodput included
  double step_s = 0;        // an optimizer step
  Link link;
  double gpus = 1;  // GPUs that split a sample between them count as one.
  double step_tokens = 0;
  double cores = 4;  // Physical ones of its first host.
  double busy = 1;   // The share of `tokens_per_s` that steps of this size reach.
  // A GPU takes as long for fewer tokens in a step as for so many. Nothing: as the prior says.
  std::optional<double> pass_tokens_min = {};
  double gather_s = 0;  // That rank 0 needs for a merge of all fragments, one at a time.
};

// The same among others.
struct Share {
  double interval_steps = 0;  // between merges of one fragment: no island waits, so it grows
  double working = 1;         // Share of the time in which it does not wait for others.
  double worth = 0;           // `working`, less what late pushes and a longer interval cost.
  double merges_h = 0;        // of all fragments, that it takes part in
  std::string_view bound_by;  // what decides its interval: steps, rounds, syncer or link
  double image_bytes = 0;     // That a slow island downloads per merge, beyond the broadcasts.
};

struct Together {
  double tokens_per_s = 0;  // That are really trained.
  double worth_tokens_per_s = 0;
  double interval_s = 0;         // between merges of one fragment
  std::vector<Share> shares;     // in the order of the islands
  double full_tokens_per_s = 0;  // If no GPU ever waited.
  double busy = 1;               // Share of the time that GPUs wait for neither samples nor syncer.
  double step_tokens = 0;        // Of a step on all islands.
  double upload_s = 0;           // Of the state, with --exchange none.
  double at_risk_s = 0;          // The most training that is lost with that island.
  double batch = 0;              // The rest is set only for gradients.
  double batch_min = 0;          // That keeps all GPUs busy.
  double round_trip_s = 0;
  double stale_share = 0;

  // Between two merges of a fragment, on the island that takes most; 0 without islands.
  double most_interval_steps() const;
  double worth_share() const { return worth_tokens_per_s / full_tokens_per_s; }
};

// Floating-point operations for one trained token.
double flops_per_token(const ModelShape& model, const TrainShape& train);

struct Batch {
  double samples = 1;
  double sample_tokens = 1;
  double tokens() const { return samples * sample_tokens; }
};

// Seconds until the islands have computed a batch, of which each GPU takes whole samples.
double computing_s(std::span<const Pace> islands, const Batch& batch, const Priors& priors);

// Seconds that a link needs for one merge of all fragments.
double transfer_s(const Exchange& exchange, const Link& link, const Priors& priors);

// Pushes that a merge of so many islands waits for.
int quorum_for(std::size_t islands, const Exchange& exchange);

// The share of the worth that is lost each time the number of islands doubles, if each takes
// `steps` in all. Infinite steps are unknown ones. With less than one merge, it may exceed 1.
double doubling_loss(double interval_steps, double steps, const Priors& priors);

// The p, from 0.1 to 1, for which M equal islands are worth M^p times one. Islands that are worth
// w_i each are worth (sum of w_i^(1/p))^p together.
double worth_exponent(double loss);

// Of the worth of an island that takes more steps between merges than the one that sets the pace.
double share_kept(double own_loss, double rounds_loss);

// Seconds that an island takes for the steps of an interval, and for the rounds of all fragments
// without the merging.
std::array<double, 2> times_of(const Pace& pace, const Exchange& exchange);

// Between merges of one fragment: known to lie in a span of seconds.
struct Interval {
  double least_s = 0;
  double most_s = 0;
  std::string_view bound_by = {};
  double steps = 0;  // Of the island that sets the pace.
};
// Of so many islands, by the times of those that complete the quorum. Grows with each.
Interval interval_of(int islands, const std::array<double, 2>& times, const Exchange& exchange,
                     const Priors& priors);

// Of one island, at best: the most worth and the fewest merges within the span.
Share share_of(const Pace& pace, const Interval& interval, const Exchange& exchange,
               const Priors& priors);

// With weights, `size` decides how many merges there are.
Together train_together(std::span<const Pace> islands, const Exchange& exchange,
                        const Priors& priors, const JobSize& size = {});

}  // namespace yeto::fleet
