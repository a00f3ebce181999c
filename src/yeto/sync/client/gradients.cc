// SPDX-License-Identifier: Apache-2.0
// The boundary of an island that pushes gradients. The run has one fragment, and a step of the
// trainer is a micro-batch. A push takes the sum away, so the work of a failed push is always lost,
// and its rows go back to the syncer.
#include <algorithm>
#include <utility>

#include "yeto/sync/client/client.h"

namespace yeto::sync::client {

bool Client::has_fixed_batches() const {
  return exchanges_gradients(options_.exchange) && options_.recipe->training.samples &&
         settings_.data_leases != 0;
}

std::uint64_t Client::rows_of_epoch() const {
  return has_fixed_batches() ? options_.recipe->training.samples->epoch_samples : rows_.rows();
}

std::optional<RowRange> Client::take_rows(std::uint64_t most) {
  if (!has_fixed_batches()) {
    return rows_.take(most);
  }
  if (batch_.waiting.empty()) {
    return std::nullopt;
  }
  const wire::RowSpan next = batch_.waiting.spans().front();
  RowRange range{next.first / rows_of_epoch(), next.first % rows_of_epoch()};
  range.count = std::min({most, next.count, rows_of_epoch() - range.first});
  batch_.in_hand.add(batch_.waiting.take_first(range.count));
  return range;
}

// The rows of a step, as step() takes them.
bool Client::count_rows(std::optional<std::span<const RowRange>> rows) {
  if (has_fixed_batches()) {
    const wire::RowSet trained =
        rows ? wire::RowSet::from_ranges(std::vector(rows->begin(), rows->end()), rows_of_epoch())
             : batch_.in_hand;
    if (trained.empty() || trained != batch_.in_hand) {
      return false;
    }
    batch_.summed.add(std::exchange(batch_.in_hand, {}));
    return true;
  }
  if (!rows) {
    rows_.step_ended();
    return true;
  }
  // A trainer that packs rows may still hold some of an earlier session, which others train now.
  const bool has_foreign_rows = names_rows_ && !rows_.has_in_hand(*rows);
  if (!rows_.step_ended(*rows)) {
    return false;
  }
  is_sum_void_ = is_sum_void_ || has_foreign_rows;
  return true;
}

void Client::add_gradient(const MicroBatch& batch) {
  pass_time_.add(batch.samples, last_step_s_);
  summed_.samples += batch.samples;
  summed_.denominator += batch.denominator;
  samples_by_version_[fragments_[0].anchor.version] += batch.samples;
}

bool Client::lags_too_far(std::uint64_t version) const {
  return version + settings_.max_lag < fragments_[0].newest;
}

bool Client::has_weights_of_pull() const {
  const FragmentState& fragment = fragments_[0];
  return fragment.pull && !fragment.overwrite &&
         fragment.anchor.version >= fragment.pull->base_version;
}

std::uint64_t Client::samples_wanted() const {
  const FragmentState& fragment = fragments_[0];
  if (merges_weights(options_.exchange) || fragment.overwrite ||
      lags_too_far(fragment.anchor.version)) {
    return 0;
  }
  if (has_fixed_batches()) {
    return std::min(batch_.waiting.size(), options_.recipe->micro_batch);
  }
  const std::uint64_t limit = has_weights_of_pull() ? quota_.samples : permitted_;
  return std::min(limit - std::min(limit, summed_.samples), options_.recipe->micro_batch);
}

// Nothing is expected of the trainer, so the syncer must not take it for stalled.
bool Client::is_idle() const {
  if (finishing_ || trains_alone(options_.exchange)) {
    return finishing_;
  }
  if (has_fixed_batches() && (!batch_.in_hand.empty() || has_weights_of_pull())) {
    return false;
  }
  return has_one_optimizer(options_.exchange) && samples_wanted() == 0 && !fragments_[0].ready &&
         !is_gradient_due();
}

void Client::take_quota(const wire::Pull& pull) {
  if (fragments_[0].pull) {
    // Over a slow link the weights are always behind the pull, and the island would wait for ever.
    permitted_ = std::max(permitted_, quota_.samples);
  }
  quota_ = pull.gradient.value_or(wire::GradientPull{0, 0, quota_.lr, quota_.grad_norm});
  ahead_rows_ =
      wire::RowSet::parse(pull.rows.value_or(wire::RowList{}).spans).value_or(wire::RowSet{});
  quota_rows_ = ahead_rows_.take_first(quota_.samples);
}

bool Client::is_gradient_due() const {
  const FragmentState& fragment = fragments_[0];
  const bool is_complete =
      has_fixed_batches() ? batch_.summed == quota_rows_ : summed_.samples >= quota_.samples;
  // One push at a time: more would only queue up on a slow link.
  return fragment.pull && !fragment.overwrite && outgoing_.empty() &&
         (finishing_ || waits_for_rows_ || is_complete);
}

void Client::drop_sum(Actions& out) {
  batch_.waiting = {};
  if (summed_.samples > 0) {
    out.emplace_back(DropGradient{});
    counters_.discarded_tokens += fragments_[0].work.tokens;
    rows_.applied(0, true);
    clear_sum();
  }
}

// A push holds exactly the rows of its quota. After a fault, a pull may name other rows than those
// that the island has begun with.
void Client::follow_quota(Actions& out) {
  if (!has_fixed_batches() || !fragments_[0].pull) {
    return;
  }
  if (!quota_rows_.contains(batch_.summed) || (finishing_ && batch_.summed != quota_rows_)) {
    drop_sum(out);
  }
  batch_.waiting = has_weights_of_pull() ? quota_rows_.without(batch_.summed)
                                         : quota_rows_.intersection(batch_.waiting);
}

void Client::exchange_gradient(Actions& out) {
  FragmentState& fragment = fragments_[0];
  if (!batch_.in_hand.empty() && !finishing_) {
    return;  // The trainer is in the middle of a micro-batch.
  }
  if (is_sum_void_ || (summed_.samples > 0 && lags_too_far(samples_by_version_.begin()->first))) {
    drop_sum(out);
  }
  is_sum_void_ = fragment.overwrite && !fragment.ready;
  if (fragment.pull && lags_too_far(fragment.pull->base_version)) {
    fragment.pull.reset();
  }
  follow_quota(out);
  if (fragment.pull && is_gradient_due()) {
    push_gradient(push_offer(0, *fragment.pull), out);
  }
  if (fragment.ready) {
    Apply apply;
    apply.version = fragment.ready->version;
    apply.image = fragment.ready->image;
    apply.keeps_residual = !fragment.overwrite;
    out.emplace_back(apply);
    fragment.anchor = {run_.term, apply.version};
    fragment.overwrite = false;
    fragment.ready.reset();
    follow_quota(out);
  }
}

void Client::push_gradient(wire::Offer offer, Actions& out) {
  fragments_[0].pull.reset();
  permitted_ = quota_.ahead;
  batch_.waiting = ahead_rows_;
  out.emplace_back(Send{beat()});  // The next round is planned with this island's speed.
  if (summed_.samples == 0) {
    supersede_pushes(offer, out);
    return send_empty_push(offer, out);
  }
  wire::GradientPush& push = offer.gradient.emplace();
  push.samples = summed_.samples;
  push.denominator = summed_.denominator;
  push.oldest_version = samples_by_version_.begin()->first;
  for (const auto& [version, samples] : samples_by_version_) {
    if (version < offer.base_version) {
      push.stale += samples;
      push.lag_sum += samples * (offer.base_version - version);
    }
  }
  const wire::RowSet rows = has_fixed_batches()
                                ? batch_.summed
                                : wire::RowSet::from_ranges(rows_.unpushed(0), rows_.rows());
  if (names_rows_ && rows.spans().size() <= wire::kMaxRowSpans) {
    offer.rows = wire::RowList{rows.spans()};
  }
  take_delta(0, offer, false, out);
  clear_sum();
}

void Client::clear_sum() {
  summed_ = {};
  batch_.summed = {};
  samples_by_version_.clear();
  FragmentState& fragment = fragments_[0];
  fragment.work = fragment.taken = {};
  ++fragment.applications;  // No later push holds the work of an earlier one.
}

}  // namespace yeto::sync::client
