// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/plan/sample_order.h"

#include <algorithm>
#include <utility>

#include "yeto/base/format.h"

namespace yeto::data {
namespace {

constexpr std::uint64_t kRowsMost = std::uint64_t{1} << 48;  // what the syncer can lease

Error bad_mixture(std::string what, std::string hint) {
  return {ErrorCode::kRange, std::move(what), "--data", std::move(hint)};
}

}  // namespace

Result<SampleOrder> SampleOrder::make(std::shared_ptr<const Samples> samples,
                                      const OrderOptions& options) {
  SampleOrder order(std::move(samples), options.seed);
  const Samples& all = *order.samples_;
  const bool is_weighted = !options.weights.empty();
  if (is_weighted && !options.repeats.empty()) {
    return fail(bad_mixture("source weights and repeats cannot be combined",
                            "use either weight= or repeat="));
  }
  const std::size_t named = is_weighted ? options.weights.size() : options.repeats.size();
  for (std::uint32_t s = 0; s < std::max<std::size_t>(all.sources(), named); ++s) {
    const std::uint64_t begin = s < all.sources() ? all.source_begin(s) : all.all().size();
    const std::uint64_t end = s < all.sources() ? all.source_begin(s + 1) : begin;
    if (is_weighted && (end > begin) != (s < named)) {
      return fail(bad_mixture(strf("source {} has {}", s + 1,
                                   s < named ? "a weight, but no rows to train on" : "no weight"),
                              "give a weight to all sources or to none, and remove empty sources"));
    }
    order.sources_.push_back({begin, end - begin, order.rows_});
    const std::uint64_t repeat = s < options.repeats.size() ? options.repeats[s] : 1;
    if (repeat == 0) {
      return fail(bad_mixture(strf("source {} is repeated 0 times", s + 1), "remove the source"));
    }
    order.is_plain_ = order.is_plain_ && repeat == 1;
    order.rows_ += (end - begin) * repeat;
  }
  if (is_weighted) {
    YETO_ASSIGN(order.mixing_, Mixing::make(options.weights));
    order.rows_ = options.epoch_rows != 0 ? options.epoch_rows : order.rows_;
  }
  if (order.rows_ > kRowsMost) {
    return fail(bad_mixture(strf("an epoch of {} rows is too large", order.rows_),
                            strf("at most {} rows are supported", kRowsMost)));
  }
  order.kept_.resize(order.sources_.size());
  return order;
}

const Permutation& SampleOrder::permutation(std::uint64_t count, std::uint32_t source,
                                            std::uint64_t epoch) {
  Kept& kept = kept_[source];
  if (!kept.permutation || kept.epoch != epoch) {
    // Orders repeat after 2^32 epochs.
    kept.permutation.emplace(count, OrderKey{seed_, source, static_cast<std::uint32_t>(epoch)});
    kept.epoch = epoch;
  }
  return *kept.permutation;
}

std::uint32_t SampleOrder::sample_of(std::uint64_t visit) const {
  const auto after = std::upper_bound(
      sources_.begin(), sources_.end(), visit,
      [](std::uint64_t value, const Source& source) { return value < source.block; });
  // The last of those that begin there: the others are empty.
  const Source& source = *std::prev(after);
  return static_cast<std::uint32_t>(source.begin + (visit - source.block) % source.count);
}

std::vector<std::uint32_t> SampleOrder::of_epoch(std::uint64_t epoch) {
  std::vector<std::uint32_t> out(rows_);
  if (mixing_) {
    for (std::uint64_t i = 0; i < out.size(); ++i) {
      const Mixing::Draw draw = mixing_->draw(epoch * rows_ + i);
      const Source& source = sources_[draw.source];
      const Permutation& order = permutation(source.count, draw.source, draw.before / source.count);
      out[i] = static_cast<std::uint32_t>(source.begin + order[draw.before % source.count]);
    }
    return out;
  }
  std::vector<std::uint64_t> visits(rows_);
  permutation(rows_, 0, epoch).fill(0, 1, visits);
  for (std::size_t i = 0; i < out.size(); ++i) {
    out[i] = is_plain_ ? static_cast<std::uint32_t>(visits[i]) : sample_of(visits[i]);
  }
  return out;
}

}  // namespace yeto::data
