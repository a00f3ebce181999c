// SPDX-License-Identifier: Apache-2.0
// Chooses the settings that decide what a fleet's traffic costs: where the syncer is, the codec,
// the sync interval, and how often the checkpoint is copied. Pure functions.
#pragma once

#include <string>
#include <vector>

#include "yeto/fleet/plan/planner.h"

namespace yeto::fleet {

// Traffic is reduced until it is at most this share of the hourly price.
inline constexpr double kTrafficShareMax = 0.1;
// The longest interval whose effect on the loss was measured.
inline constexpr double kIntervalStepsMax = 96;

// What is different in a request if its job exchanges gradients, or nothing.
struct ExchangeSettings {
  Exchange exchange;
  double checkpoint_every_s = 0;
  double head_usd_h = 0;
  bool is_required = false;  // Otherwise the planner compares it with weights.

  PlanRequest applied_to(PlanRequest request) const {
    request.job.exchange = exchange;
    request.job.copies.checkpoint_every_s = checkpoint_every_s;
    request.head_usd_h = head_usd_h;
    return request;
  }
};

// What the user has left to the planner.
struct TrafficFreedom {
  bool codec = false;
  bool interval = false;
  bool checkpoints = false;
  std::vector<std::string> syncer_clouds = {};  // It may move to an island or the bucket on these.
  std::optional<ExchangeSettings> gradients = {};  // Nothing: it must exchange weights.
  std::optional<ExchangeSettings> none = {};       // Nothing: one island merges, like several.
  bool head = false;                               // Its instance type.
  bool state_interval = false;                     // How often one island uploads its state.
  bool lone_merges_in_f32 = false;
  bool avoids_weights = false;                 // They alone train differently from one machine.
  bool float_gradients = false;                // Gradients may be more exact than q4.
  std::optional<Bucket> snapshot_bucket = {};  // Islands may copy their snapshots there.
};

// Dollars an hour at today's prices: islands, syncer, traffic and storage.
double total_usd_h(const PlanRequest& request, const Figures& figures);
// The same without backups and storage, for the choice of training settings.
double training_usd_h(const PlanRequest& request, const Figures& figures);

// The same machines with the settings of `request`.
Plan replanned(const PlanRequest& request, const Plan& fleet);
// The same in place, for a plan that keeps its candidates and rejections.
void change_settings(const PlanRequest& request, Plan& plan);

// Puts the syncer where the traffic of these machines costs least, on a head that suits them.
void move_syncer(PlanRequest& request, const TrafficFreedom& freedom, const Plan& fleet);

// Changes the settings in `request.job` to suit these islands, and returns their plan with them. A
// setting changes only if traffic is too dear or over the budget, or if that makes training faster.
Plan tune_traffic(PlanRequest& request, const TrafficFreedom& freedom, const Plan& fleet);

// Searches for a fleet, SFT or RL, and for its settings in turn. Leaves them in `request.job`.
Plan plan_with_traffic(PlanRequest& request, const TrafficFreedom& freedom);

// What the traffic of `island` costs per hour if it has that seat of the plan: its merges, and what
// it pays more for buckets than the planned island.
double seat_traffic_usd_h(const Job& job, const Plan& plan, std::size_t seat, const Island& island);

// The candidates that can replace an island within the budget: first the same GPUs elsewhere, then
// those closest in speed, within a factor of three. They add no cloud without automatic shutdown.
std::vector<const Island*> substitutes_for(const PlanRequest& request, const Plan& plan,
                                           std::size_t seat);

// At most `most` of them, in their order. So that one shortage does not take all, it first keeps
// one on demand, then one of each other cloud, then one of each other region.
std::vector<const Island*> spread_out(const Island& island, std::vector<const Island*> substitutes,
                                      std::size_t most);

}  // namespace yeto::fleet
