// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/plan/arrange.h"

#include <algorithm>
#include <functional>
#include <map>
#include <numeric>
#include <queue>
#include <span>
#include <utility>

#include "yeto/base/result.h"
#include "yeto/base/rng.h"

namespace yeto::data {
namespace {

// The shortest examples complete the step that `out` has left open, and the next ones begin the
// last step if that is not full. The whole steps go between them.
void append_steps(std::span<Item> items, std::uint64_t batch, std::uint64_t head,
                  std::uint64_t seed, ItemList& out) {
  std::ranges::stable_sort(items, {}, &Item::tokens);
  const std::uint64_t tail = (items.size() - head) % batch;
  std::vector<std::uint64_t> steps((items.size() - head) / batch);
  std::iota(steps.begin(), steps.end(), 0);
  Rng rng(seed);
  for (std::size_t i = steps.size(); i > 1; --i) {
    std::swap(steps[i - 1], steps[rng.below(i)]);
  }
  const auto append = [&](std::uint64_t first, std::uint64_t count) {
    std::ranges::copy(items.subspan(first, count), std::back_inserter(out));
  };
  append(0, head);
  for (const std::uint64_t step : steps) {
    append(head + tail + step * batch, batch);
  }
  append(head, tail);
}

// Gives each example, the longest first, to the shortest of `count` sequences. Returns nothing if
// they do not fit.
std::vector<ItemList> balance(const ItemList& items, std::size_t count, std::uint32_t capacity) {
  using Entry = std::pair<std::uint64_t, std::size_t>;  // Tokens and index of a sequence.
  std::priority_queue<Entry, std::vector<Entry>, std::greater<>> shortest;
  for (std::size_t i = 0; i < count; ++i) {
    shortest.emplace(0, i);
  }
  std::vector<ItemList> lists(count);
  for (const Item& item : items) {
    const auto [tokens, index] = shortest.top();
    if (tokens > 0 && tokens + item.tokens > capacity) {
      return {};
    }
    shortest.pop();
    shortest.emplace(tokens + item.tokens, index);
    lists[index].push_back(item);
  }
  return lists;
}

void append_first_fit(ItemList items, std::uint32_t seq_len, std::vector<ItemList>& out) {
  std::ranges::stable_sort(items, std::greater<>(), &Item::tokens);
  std::vector<std::uint32_t> spaces;
  const std::size_t first = out.size();
  for (const Item& item : items) {
    const auto fits =
        std::ranges::find_if(spaces, [&](std::uint32_t space) { return space >= item.tokens; });
    const auto index = static_cast<std::size_t>(fits - spaces.begin());
    if (fits == spaces.end()) {
      spaces.push_back(seq_len);
      out.emplace_back();
    }
    spaces[index] -= item.tokens;
    out[first + index].push_back(item);
  }
}

}  // namespace

ItemList in_similar_lengths(ItemList items, std::uint32_t batch, std::uint64_t before,
                            std::uint64_t seed) {
  constexpr std::uint64_t kStepsSorted = 64;
  ItemList out;
  out.reserve(items.size());
  while (out.size() < items.size()) {
    const std::uint64_t done = before + out.size();
    const std::uint64_t count =
        std::min<std::uint64_t>(items.size() - out.size(), kStepsSorted * batch - done % batch);
    const std::uint64_t head = std::min(count, (batch - done % batch) % batch);
    append_steps(std::span(items).subspan(out.size(), count), batch, head, seed ^ mix64(done), out);
  }
  return out;
}

std::vector<ItemList> group_by_length(ItemList items, std::uint64_t capacity) {
  std::ranges::stable_sort(items, std::greater<>(), &Item::tokens);
  std::vector<ItemList> bins;
  for (const Item& item : items) {
    if (bins.empty() || (bins.back().size() + 1) * bins.back().front().tokens > capacity) {
      bins.emplace_back();
    }
    bins.back().push_back(item);
  }
  return bins;
}

std::vector<ItemList> pack_evenly(ItemList items, std::uint32_t capacity, std::uint32_t multiple) {
  std::ranges::stable_sort(items, std::greater<>(), &Item::tokens);
  std::size_t tokens = 0;
  for (const Item& item : items) {
    tokens += std::min(item.tokens, capacity);
  }
  const std::size_t full = std::size_t{capacity} * multiple;
  std::vector<ItemList> lists;
  for (std::size_t each = (tokens + full - 1) / full; lists.empty(); each += 1 + each / 32) {
    lists = balance(items, std::min(items.size(), each * multiple), capacity);
  }
  return lists;
}

std::vector<ItemList> best_fit(const ItemList& items, std::uint32_t seq_len,
                               std::uint32_t lookahead) {
  YETO_CHECK(lookahead > 0, "no sequence may be open");
  // By their free space, and then by the position of their first example.
  std::map<std::pair<std::uint32_t, std::uint64_t>, ItemList> open;
  std::vector<ItemList> out;
  for (const Item& item : items) {
    if (item.tokens > seq_len) {
      out.push_back({item});
    } else if (const auto fits = open.lower_bound({item.tokens, 0}); fits != open.end()) {
      auto sequence = open.extract(fits);
      sequence.key().first -= item.tokens;
      sequence.mapped().push_back(item);
      open.insert(std::move(sequence));
    } else {
      if (open.size() == lookahead) {
        out.push_back(std::move(open.extract(open.begin()).mapped()));
      }
      open[{seq_len - item.tokens, item.piece.position}] = {item};
    }
  }
  std::map<std::uint64_t, ItemList> by_age;
  for (auto& [key, sequence] : open) {
    by_age[key.second] = std::move(sequence);
  }
  ItemList rest;
  for (const auto& [age, sequence] : by_age) {
    std::ranges::copy(sequence, std::back_inserter(rest));
  }
  append_first_fit(std::move(rest), seq_len, out);
  return out;
}

}  // namespace yeto::data
