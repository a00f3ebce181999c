// SPDX-License-Identifier: Apache-2.0
// The ways to order examples by their lengths, and to put them together into sequences.
#pragma once

#include <cstdint>
#include <vector>

namespace yeto::data {

// One visit of an example.
struct Piece {
  std::uint64_t position = 0;  // In the shuffled examples of the epoch.
  std::uint32_t epoch = 0;
  std::uint32_t sample = 0;  // An index into Samples::all().
  bool operator==(const Piece&) const = default;
};

struct Item {
  Piece piece;
  std::uint32_t tokens = 0;
};
using ItemList = std::vector<Item>;

// Sorts the examples of 64 steps at a time by length, cuts them into steps of `batch`, and shuffles
// those. `before` examples precede them, so the first step may have begun already.
ItemList in_similar_lengths(ItemList items, std::uint32_t batch, std::uint64_t before,
                            std::uint64_t seed);

// Sorts by length, and cuts into groups of at most `capacity` padded positions or of one example.
std::vector<ItemList> group_by_length(ItemList items, std::uint64_t capacity);

// Sequences of similar lengths, each with at most `capacity` tokens or one example. Their number is
// a multiple of `multiple` as far as there are examples. `items` must not be empty.
std::vector<ItemList> pack_evenly(ItemList items, std::uint32_t capacity, std::uint32_t multiple);

// Up to `lookahead` sequences are open. An example goes to the one with the least space that still
// holds it, the oldest of equals; if none does, a new one opens, and at the limit the fullest is
// closed. At the end all that is open is packed again, first fit decreasing. An example that is
// longer than `seq_len` gets a sequence of its own.
std::vector<ItemList> best_fit(const ItemList& items, std::uint32_t seq_len,
                               std::uint32_t lookahead);

}  // namespace yeto::data
