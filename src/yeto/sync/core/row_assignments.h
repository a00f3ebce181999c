// SPDX-License-Identifier: Apache-2.0
// RowAssignments: each island's rows of the current fixed batch, and of the next one.
#pragma once

#include <map>

#include "yeto/sync/core/events.h"
#include "yeto/sync/round/batch_planner.h"
#include "yeto/wire/row_set.h"

namespace yeto::sync {

class RowAssignments {
 public:
  struct Assignment {
    wire::RowSet quota;
    wire::RowSet ahead;
    std::uint32_t backup = 0;  // Which backup of the attempt the quota is, from 1; or 0.
  };

  // Empty for an island that has none.
  const Assignment& of(Seat seat) const;
  // Its quota and its rows ahead.
  wire::RowSet rows_of(Seat seat) const;
  // Replaces all assignments. An island keeps the rows of `batch` that it may have trained already.
  // Rows ahead come from `later`, and the plan is cut to those that exist.
  void deal(BatchPlan& plan, wire::RowSet batch, wire::RowSet later);
  void assign_backup(Seat seat, const wire::RowSet& quota, std::uint32_t backup);
  void erase(Seat seat) { by_seat_.erase(seat); }
  void clear() { by_seat_.clear(); }

 private:
  std::map<Seat, Assignment> by_seat_;
};

}  // namespace yeto::sync
