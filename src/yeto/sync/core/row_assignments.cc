// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/row_assignments.h"

#include <utility>

#include "yeto/base/result.h"

namespace yeto::sync {

const RowAssignments::Assignment& RowAssignments::of(Seat seat) const {
  static const Assignment kNone;
  const auto given = by_seat_.find(seat);
  return given == by_seat_.end() ? kNone : given->second;
}

wire::RowSet RowAssignments::rows_of(Seat seat) const {
  wire::RowSet rows = of(seat).quota;
  rows.add(of(seat).ahead);
  return rows;
}

void RowAssignments::deal(BatchPlan& plan, wire::RowSet batch, wire::RowSet later) {
  std::map<Seat, Assignment> next;
  const wire::RowSet whole = batch;
  for (const auto& [seat, quota] : plan.quotas) {
    if (quota.is_probe) {
      next[seat].quota = wire::RowSet(whole).take_first(quota.samples);
      continue;
    }
    next[seat].quota = rows_of(seat).intersection(batch).take_first(quota.samples);
    batch = batch.without(next[seat].quota);
  }
  for (auto& [seat, quota] : plan.quotas) {
    Assignment& rows = next[seat];
    rows.quota.add(batch.take_first(quota.samples - rows.quota.size()));
    rows.ahead = later.take_first(quota.ahead);
    quota.ahead = rows.ahead.size();
    YETO_CHECK(rows.quota.size() == quota.samples, "the quotas do not exceed the batch");
  }
  YETO_CHECK(batch.empty(), "the quotas fill the batch");
  by_seat_ = std::move(next);
}

void RowAssignments::assign_backup(Seat seat, const wire::RowSet& quota, std::uint32_t backup) {
  Assignment& assignment = by_seat_[seat];
  assignment.quota = quota;
  assignment.backup = backup;
}

}  // namespace yeto::sync
