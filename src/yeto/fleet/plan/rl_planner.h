// SPDX-License-Identifier: Apache-2.0
// The placement, layout and machines that give an RL job most rounds per hour within its budget.
// Pure functions; every `request` here has `job.rl`.
#pragma once

#include <optional>
#include <vector>

#include "yeto/fleet/plan/planner.h"

namespace yeto::fleet {

// What these islands do together. They are sized for `layout`, and the trainers come first.
Plan rl_plan_of(const PlanRequest& request, const Layout& layout, std::vector<Island> islands);

// The fastest layout in which the same islands fit, if there is one. Given flags stay as they are.
std::optional<RlFigures> best_layout(const PlanRequest& request, std::vector<Island> islands);

// The layout that named machines get: the least change of the job's with which all of them fit, or
// else the job's own. It keeps the placement, which decides how old the trained samples are.
Layout automatic_layout(const Job& job, std::span<Island> trainers, std::span<Island> rollouts);

// It has `islands_min` trainers of one machine type, each with as many rollout islands of one type.
// Of fleets whose speeds differ by less than 2 %, it prefers the cheapest.
Plan plan_rl_fleet(const PlanRequest& request);
// The fleets that are faster than all cheaper ones, and likewise the single machines.
std::vector<Plan> rl_frontier(const PlanRequest& request);
// The machines that can take a role of the plan with its layout and backend.
std::vector<Island> rl_candidates(const PlanRequest& request, const Plan& plan);

}  // namespace yeto::fleet
