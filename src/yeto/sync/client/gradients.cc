// SPDX-License-Identifier: Apache-2.0
// The boundary of an island that pushes gradients. The run has one fragment, and a step of the
// trainer is a micro-batch. A push takes the sum away, so the work of a failed push is always lost,
// and its rows go back to the syncer.
#include <algorithm>

#include "yeto/sync/client/client.h"

namespace yeto::sync::client {

void Client::add_gradient(const MicroBatch& batch) {
  summed_.samples += batch.samples;
  summed_.denominator += batch.denominator;
  samples_by_version_[fragments_[0].anchor.version] += batch.samples;
}

bool Client::lags_too_far(std::uint64_t version) const {
  return version + settings_.max_lag < fragments_[0].newest;
}

std::uint64_t Client::samples_wanted() const {
  const FragmentState& fragment = fragments_[0];
  if (!options_.recipe || fragment.overwrite || lags_too_far(fragment.anchor.version)) {
    return 0;
  }
  const bool is_current = fragment.pull && fragment.anchor.version >= fragment.pull->base_version;
  const std::uint64_t limit = is_current ? quota_.samples : permitted_;
  return std::min(limit - std::min(limit, summed_.samples), options_.recipe->micro_batch);
}

// Nothing is expected of the trainer, so the syncer must not take it for stalled.
bool Client::is_idle() const {
  return options_.recipe && samples_wanted() == 0 && !fragments_[0].ready && !is_gradient_due();
}

void Client::take_quota(const wire::Pull& pull) {
  if (fragments_[0].pull) {
    // Over a slow link the weights are always behind the pull, and the island would wait for ever.
    permitted_ = std::max(permitted_, quota_.samples);
  }
  quota_ = pull.gradient.value_or(wire::GradientPull{0, 0, quota_.lr, quota_.grad_norm});
}

bool Client::is_gradient_due() const {
  const FragmentState& fragment = fragments_[0];
  // One push at a time: more would only queue up on a slow link.
  return fragment.pull && !fragment.overwrite && outgoing_.empty() &&
         (finishing_ || waits_for_rows_ || summed_.samples >= quota_.samples);
}

void Client::exchange_gradient(Actions& out) {
  FragmentState& fragment = fragments_[0];
  if (summed_.samples > 0 && (is_sum_void_ || lags_too_far(samples_by_version_.begin()->first))) {
    out.emplace_back(DropGradient{});
    counters_.discarded_tokens += fragment.work.tokens;
    rows_.applied(0, true);
    clear_sum();
  }
  is_sum_void_ = fragment.overwrite && !fragment.ready;
  if (fragment.pull && lags_too_far(fragment.pull->base_version)) {
    fragment.pull.reset();
  }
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
  }
}

void Client::push_gradient(wire::Offer offer, Actions& out) {
  fragments_[0].pull.reset();
  permitted_ = quota_.ahead;
  out.emplace_back(Send{beat()});  // The next round is planned with this island's speed.
  if (summed_.samples == 0) {
    supersede_pushes(0, out);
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
  take_delta(0, offer, false, out);
  clear_sum();
}

void Client::clear_sum() {
  summed_ = {};
  samples_by_version_.clear();
  FragmentState& fragment = fragments_[0];
  fragment.work = fragment.taken = {};
  ++fragment.applications;  // No later push holds the work of an earlier one.
}

}  // namespace yeto::sync::client
