// SPDX-License-Identifier: Apache-2.0
// RunRecipe: the training settings of a run with one optimizer, and the limits that follow from
// them. The first recipe of a term stands, so a resumed run may be longer than it was.
#pragma once

#include <memory>
#include <optional>
#include <string>

#include "yeto/sync/core/row_ledger.h"

namespace yeto::sync {

class RunRecipe {
 public:
  RunRecipe(const CoreOptions& options, RowLedger& rows) : options_(options), rows_(rows) {}

  // Why an island's recipe does not fit the run, or empty.
  std::string objection(Seat seat, const wire::Recipe& recipe) const;
  void accept(Member& member, const wire::Recipe& recipe);
  void forget();

  // Null until the first recipe.
  const std::shared_ptr<const wire::Training>& training() const { return training_; }
  wire::Training limited() const;
  bool has_fixed_batches() const { return training_ && training_->samples && options_.data_leases; }
  wire::RowSet open_rows() const;
  bool reaches_limit(std::uint64_t step, std::uint64_t tokens) const;
  // A limit is reached, or no row is left.
  bool is_complete(std::uint64_t step, std::uint64_t tokens) const {
    return reaches_limit(step, tokens) || (has_fixed_batches() && open_rows().empty());
  }
  std::optional<std::uint64_t> total_steps(std::uint64_t global_step) const;

 private:
  const CoreOptions& options_;
  RowLedger& rows_;
  std::shared_ptr<const wire::Training> training_;
};

}  // namespace yeto::sync
