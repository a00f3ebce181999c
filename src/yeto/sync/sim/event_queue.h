// SPDX-License-Identifier: Apache-2.0
// EventQueue: virtual time. What is due runs in the order (time, order of scheduling), so that a
// seed always replays. An entry holds its callback by value: nothing is allocated per
// event once the heap has grown.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <new>
#include <type_traits>
#include <vector>

#include "yeto/base/clock.h"

namespace yeto::sync::sim {

class World;

class EventQueue {
 public:
  struct Entry {
    Nanos at = 0;
    std::uint64_t order = 0;
    void (*run)(const std::byte* callback, World& world) = nullptr;
    alignas(8) std::byte callback[24] = {};
  };

  // Calls `callback(world)` at that time, but never before the entry that runs now.
  template <class Callback>
  void at(Nanos when, Callback callback) {
    static_assert(sizeof(Callback) <= sizeof(Entry::callback) &&
                  std::is_trivially_copy_constructible_v<Callback>);
    heap_.push_back(
        {std::max(when, now_), next_order_++, [](const std::byte* stored, World& world) {
           (*std::launder(reinterpret_cast<const Callback*>(stored)))(world);
         }});
    new (heap_.back().callback) Callback(callback);
    std::push_heap(heap_.begin(), heap_.end(), later);
  }
  bool empty() const { return heap_.empty(); }
  Nanos now() const { return now_; }
  Nanos next_at() const { return heap_.front().at; }
  std::uint64_t count_run() const { return count_run_; }

  // Takes the next entry and moves the time to it.
  Entry take() {
    std::pop_heap(heap_.begin(), heap_.end(), later);
    const Entry entry = heap_.back();
    heap_.pop_back();
    now_ = entry.at;
    ++count_run_;
    return entry;
  }

 private:
  static bool later(const Entry& a, const Entry& b) {
    return a.at != b.at ? a.at > b.at : a.order > b.order;
  }

  std::vector<Entry> heap_;
  Nanos now_ = 0;
  std::uint64_t next_order_ = 0;
  std::uint64_t count_run_ = 0;
};

}  // namespace yeto::sync::sim
