// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/plan/plan.h"

#include <algorithm>
#include <functional>
#include <utility>

namespace yeto::data {
namespace {

// Rows of the previous epoch can come back from a lost island.
constexpr std::size_t kEpochsKept = 2;

Bin bin_of(const Samples& samples, std::span<const Item> items) {
  Bin bin;
  bin.pieces.reserve(items.size());
  for (const Item& item : items) {
    const Sample& sample = samples.all()[item.piece.sample];
    bin.pieces.push_back(item.piece);
    bin.tokens += sample.tokens;
    bin.targets += sample.targets;
    bin.weight_sum += samples.weight_sum(sample);
  }
  return bin;
}

std::vector<Bin> bins_of(const Samples& samples, const std::vector<ItemList>& lists) {
  std::vector<Bin> bins;
  bins.reserve(lists.size());
  for (const ItemList& list : lists) {
    bins.push_back(bin_of(samples, list));
  }
  return bins;
}

}  // namespace

Result<Plan> Plan::make(const std::shared_ptr<const Samples>& samples, const OrderOptions& options,
                        std::uint32_t batch) {
  YETO_CHECK(batch > 0, "a batch without examples");
  YETO_ASSIGN(SampleOrder order, SampleOrder::make(samples, options));
  return Plan(samples, std::move(order), batch);
}

Plan::Plan(std::shared_ptr<const Samples> samples, SampleOrder order, std::uint32_t batch)
    : samples_(std::move(samples)), order_(std::move(order)), batch_(batch) {}

ItemList Plan::shuffled(std::uint32_t epoch) {
  ItemList items;
  items.reserve(rows());
  for (const std::uint32_t sample : order_.of_epoch(epoch)) {
    items.push_back({{items.size(), epoch, sample}, samples_->all()[sample].tokens});
  }
  return items;
}

const ItemList& Plan::arranged(std::uint32_t epoch) {
  if (const auto kept = std::ranges::find(recent_, epoch, &Epoch::number); kept != recent_.end()) {
    return kept->items;
  }
  if (recent_.size() == kEpochsKept) {
    recent_.pop_front();
  }
  recent_.push_back(
      {epoch, in_similar_lengths(shuffled(epoch), batch_, epoch * rows(), order_.seed())});
  return recent_.back().items;
}

Bin Plan::at(std::uint64_t position) {
  const ItemList& epoch = arranged(static_cast<std::uint32_t>(position / rows()));
  return bin_of(*samples_, std::span(epoch).subspan(position % rows(), 1));
}

std::uint64_t Plan::tokens() {
  std::uint64_t sum = 0;
  for (const Item& item : arranged(0)) {
    sum += item.tokens;
  }
  return sum;
}

std::vector<Bin> Plan::packed(std::uint32_t lookahead) {
  return bins_of(*samples_, best_fit(shuffled(0), samples_->options().seq_len, lookahead));
}

std::vector<Bin> regroup(const Samples& samples, std::span<const Piece> pieces,
                         const SequenceLayout& layout) {
  YETO_CHECK(layout.capacity > 0 && layout.multiple > 0, "sequences without space");
  if (pieces.empty()) {
    return {};
  }
  ItemList items;
  for (const Piece& piece : pieces) {
    items.push_back({piece, samples.all()[piece.sample].tokens});
  }
  std::vector<Bin> bins = bins_of(
      samples, layout.packing ? pack_evenly(std::move(items), layout.capacity, layout.multiple)
                              : group_by_length(std::move(items), layout.capacity));
  std::ranges::stable_sort(bins, std::greater<>(), &Bin::tokens);
  return bins;
}

}  // namespace yeto::data
