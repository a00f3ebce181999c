// SPDX-License-Identifier: Apache-2.0
// Which of many offers to take, and how often: exact, by branch and bound. Knows nothing of
// training. Pure functions; equal problems give equal solutions whatever the order of their items.
#pragma once

#include <functional>
#include <limits>
#include <string>
#include <vector>

namespace yeto::fleet {

enum class Goal {
  kFastest,    // most speed, then least dollars an hour
  kCheapest,   // least dollars an hour for `speed_min`, then most speed
  kLeastCost,  // least dollars for `work`, then fewest hours
  kSoonest,    // fewest hours for it, then least dollars
};

// What each copy of an item takes of something that several share.
struct Use {
  std::size_t bucket = 0;
  double amount = 0;
};

struct Item {
  std::string name;  // decides between equal solutions
  double usd_h = 0;  // above 0
  double speed = 0;  // above 0; work an hour, as if nothing slowed it down
  int copies_max = 1;
  std::vector<Use> uses = {};
};

// What a choice comes to. Hours and dollars of the work are only looked at where there is any.
struct Outcome {
  bool allowed = false;
  double speed = 0;
  double usd_h = 0;
  double hours = 0;
  double usd = 0;
};

struct Problem {
  Goal goal = Goal::kFastest;
  std::vector<Item> items;
  std::vector<double> buckets;                                 // how much there is of each
  int count_max = 16;                                          // copies of all items together
  double usd_h_max = std::numeric_limits<double>::infinity();  // of the items
  double speed_min = 0;
  double usd_h_fixed = 0;  // paid beside the items
  double work = 0;
  double hours_before = 0;  // until the work begins
  // At least what slows so many copies down: from 0 to 1, falling.
  std::function<double(int)> factor = [](int) { return 1.0; };
  // What the chosen items, by index and ascending, really come to: never faster than the sum of
  // their speeds times `factor`, never cheaper than the sum of their prices and `usd_h_fixed`.
  std::function<Outcome(const std::vector<std::size_t>&)> outcome;
  std::size_t nodes_max = 300'000;
};

struct Solution {
  std::vector<std::size_t> chosen;  // items by index, one entry a copy; empty: nothing is allowed
  Outcome outcome;
  bool proved = true;  // no choice is better; false if nodes_max was reached
  double gap = 0;      // then: how much better one could be at most, as a share
};

Solution solve(const Problem& problem);

}  // namespace yeto::fleet
