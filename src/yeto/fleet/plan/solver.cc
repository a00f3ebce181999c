// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/solver.h"

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <numeric>
#include <optional>
#include <tuple>
#include <utility>

namespace yeto::fleet {
namespace {

constexpr double kNever = std::numeric_limits<double>::infinity();

// Both parts of a goal, smaller is better. Rounded, so that sums in another order are equal.
using Rank = std::pair<std::int64_t, std::int64_t>;

std::int64_t rounded(double value, double unit) {
  return value >= 9e18 * unit ? std::numeric_limits<std::int64_t>::max()
                              : std::llround(value / unit);
}
std::int64_t money(double usd) { return rounded(usd, 1e-6); }
std::int64_t time(double hours) { return rounded(hours, 1e-6); }
std::int64_t slowness(double speed) { return -rounded(speed, 1e-3); }

Rank rank_of(Goal goal, const Outcome& outcome) {
  switch (goal) {
    case Goal::kFastest:
      return {slowness(outcome.speed), money(outcome.usd_h)};
    case Goal::kCheapest:
      return {money(outcome.usd_h), slowness(outcome.speed)};
    case Goal::kLeastCost:
      return {money(outcome.usd), time(outcome.hours)};
    case Goal::kSoonest:
      return {time(outcome.hours), money(outcome.usd)};
  }
  return {};
}

// Searches all choices of exactly `count_` copies, items in falling speed for their price.
class Search {
 public:
  explicit Search(const Problem& problem)
      : problem_(problem), order_(problem.items.size()), left_(problem.buckets) {
    std::iota(order_.begin(), order_.end(), std::size_t{0});
    std::sort(order_.begin(), order_.end(), [&](std::size_t a, std::size_t b) {
      const Item& x = problem.items[a];
      const Item& y = problem.items[b];
      return std::tuple(-x.speed / x.usd_h, x.usd_h, std::string_view(x.name)) <
             std::tuple(-y.speed / y.usd_h, y.usd_h, std::string_view(y.name));
    });
    fastest_.resize(order_.size() + 1, 0);
    cheapest_.resize(order_.size() + 1, kNever);
    for (std::size_t at = order_.size(); at-- > 0;) {
      fastest_[at] = std::max(fastest_[at + 1], item(at).speed);
      cheapest_[at] = std::min(cheapest_[at + 1], item(at).usd_h);
    }
  }

  Solution run() {
    // The most promising number of copies first: what it finds rules out much of the others.
    std::vector<std::pair<std::int64_t, int>> counts;
    for (int count = 1; count <= problem_.count_max && !order_.empty(); ++count) {
      set_count(count);
      if (const std::optional<std::int64_t> first = hope(0, 0, 0)) {
        counts.emplace_back(*first, count);
      }
    }
    std::sort(counts.begin(), counts.end());
    for (const auto& [first, count] : counts) {
      set_count(count);
      descend(0, 0, 0);
    }
    Solution out;
    out.proved = nodes_ <= problem_.nodes_max;
    if (best_) {
      out.chosen = best_->chosen;
      out.outcome = best_->outcome;
      // As a share of it; nothing can be better than the first hope.
      const auto best = static_cast<double>(best_->rank.first);
      const auto least = static_cast<double>(counts.front().first);
      out.gap = out.proved ? 0 : (best - least) / std::max(1.0, std::abs(best));
    }
    return out;
  }

 private:
  struct Found {
    Rank rank;
    std::vector<std::string> names;
    std::vector<std::size_t> chosen;
    Outcome outcome;
  };

  const Item& item(std::size_t at) const { return problem_.items[order_[at]]; }

  void set_count(int count) {
    count_ = count;
    factor_ = problem_.factor(count);
  }

  // False if a bucket has not so much.
  bool take(const Item& one, int copies) {
    bool enough = true;
    for (const Use& use : one.uses) {
      left_[use.bucket] -= copies * use.amount;
      enough = enough && left_[use.bucket] >= 0;
    }
    return enough;
  }

  // `usd_h` and `speed` are those of what is chosen. Items before `from` are decided.
  void descend(std::size_t from, double usd_h, double speed) {
    if (static_cast<int>(chosen_.size()) == count_) {
      look_at_choice();
      return;
    }
    for (std::size_t at = from; at < order_.size(); ++at) {
      if (++nodes_ > problem_.nodes_max || !may_be_best(at, usd_h, speed)) {
        return;
      }
      const Item& next = item(at);
      const auto used = std::count(chosen_.begin(), chosen_.end(), order_[at]);
      if (used >= next.copies_max || usd_h + next.usd_h > problem_.usd_h_max) {
        continue;
      }
      chosen_.push_back(order_[at]);
      if (take(next, 1)) {
        descend(at, usd_h + next.usd_h, speed + next.speed);
      }
      take(next, -1);
      chosen_.pop_back();
    }
  }

  // Most speed that the copies still missing can add: as many of the fastest, or as much as the
  // money buys of those with most speed for it.
  double speed_left(std::size_t from, double usd_h) const {
    const int missing = count_ - static_cast<int>(chosen_.size());
    const double by_count = missing * fastest_[from];
    double money_left = problem_.usd_h_max - usd_h;
    double by_money = 0;
    for (std::size_t at = from; at < order_.size() && money_left > 0 && by_money < by_count; ++at) {
      const double share = std::min(1.0, money_left / (item(at).usd_h * item(at).copies_max));
      by_money += share * item(at).speed * item(at).copies_max;
      money_left -= share * item(at).usd_h * item(at).copies_max;
    }
    return std::min(by_count, by_money);
  }

  // The first part of the rank that choices which go on with items from `from` on could have at
  // best; nothing if none of them is allowed.
  std::optional<std::int64_t> hope(std::size_t from, double usd_h, double speed) const {
    const int missing = count_ - static_cast<int>(chosen_.size());
    const double most = factor_ * (speed + speed_left(from, usd_h));
    const double unit_usd = item(from).usd_h / item(from).speed;  // the least of those left
    const double slower = std::max(0.0, problem_.speed_min / factor_ - speed);
    const double items_usd_h = usd_h + std::max(missing * cheapest_[from], slower * unit_usd);
    if (most < problem_.speed_min || items_usd_h > problem_.usd_h_max) {
      return std::nullopt;
    }
    Outcome out{true, most, items_usd_h + problem_.usd_h_fixed, 0, 0};
    out.hours = problem_.hours_before + problem_.work / most;
    // A unit of work costs at least the least of what it costs by what is chosen and by each item.
    const double paid = usd_h + problem_.usd_h_fixed;
    const double work_usd =
        problem_.work * (speed > 0 ? std::min(paid / speed, unit_usd) : unit_usd) / factor_;
    out.usd = std::max(out.hours * out.usd_h, problem_.hours_before * out.usd_h + work_usd);
    return rank_of(problem_.goal, out).first;
  }

  bool may_be_best(std::size_t from, double usd_h, double speed) const {
    const std::optional<std::int64_t> first = hope(from, usd_h, speed);
    return first && (!best_ || *first <= best_->rank.first + 1);  // one unit for rounding
  }

  void look_at_choice() {
    std::vector<std::size_t> chosen = chosen_;
    std::sort(chosen.begin(), chosen.end());
    const Outcome outcome = problem_.outcome(chosen);
    if (!outcome.allowed || outcome.speed < problem_.speed_min) {
      return;
    }
    Found found{rank_of(problem_.goal, outcome), {}, std::move(chosen), outcome};
    if (best_ && found.rank > best_->rank) {
      return;
    }
    for (const std::size_t index : found.chosen) {
      found.names.push_back(problem_.items[index].name);
    }
    std::sort(found.names.begin(), found.names.end());
    if (!best_ || std::tie(found.rank, found.names) < std::tie(best_->rank, best_->names)) {
      best_ = std::move(found);
    }
  }

  const Problem& problem_;
  std::vector<std::size_t> order_;
  std::vector<double> left_;      // of each bucket
  std::vector<double> fastest_;   // of the items from there on
  std::vector<double> cheapest_;  // the same
  int count_ = 0;
  double factor_ = 1;
  std::size_t nodes_ = 0;
  std::vector<std::size_t> chosen_;
  std::optional<Found> best_;
};

}  // namespace

Solution solve(const Problem& problem) { return Search(problem).run(); }

}  // namespace yeto::fleet
