// SPDX-License-Identifier: Apache-2.0
// The part of Rentals that looks at the run as a whole: its limits, and machines that no answer has
// told of.
#include <algorithm>
#include <cmath>

#include "yeto/base/format.h"
#include "yeto/fleet/rent/rentals.h"

namespace yeto::fleet {
namespace {

constexpr int kPollsPerAudit = 4;
constexpr double kTrafficWindowS = 600;  // The time constant of the measured rate.

// Where a person ends by hand what we could not.
std::string console_of(const std::string& offer) {
  static const std::map<std::string, std::string> consoles = {
      {"aws", "console.aws.amazon.com/ec2"},
      {"azure", "portal.azure.com"},
      {"gcp", "console.cloud.google.com/compute"},
      {"lambda", "cloud.lambda.ai"},
      {"modal", "modal.com/apps"},
      {"nebius", "console.nebius.com"},
      {"runpod", "console.runpod.io"},
      {"verda", "console.verda.com"}};
  const auto found = consoles.find(offer.substr(0, offer.find(':')));
  return found == consoles.end() ? "" : strf(" <https://{}>", found->second);
}

}  // namespace

StopCosts stop_costs(const RentConfig& config) {
  double usd_h = config.head_usd_h + config.head_disk_usd_h;
  for (const auto& [seat, offers] : config.offers) {
    usd_h += offers.front().usd_h + disks_usd_h(offers.front().slot);
  }
  return {usd_h, config.last_download_usd};
}

double Rentals::spent_usd() const {
  return ledger_.spent_usd(now_) + config_.earlier_heads_usd +
         usd_of(config_.head_usd_h + config_.head_disk_usd_h, now_ - config_.began);
}

double Rentals::extra_limit_usd(int seat) const {
  double out = 0;
  for (const PricedSlot& offer : config_.offers.at(seat)) {
    if (offer.extra_limit_usd <= out) {
      continue;
    }
    const std::string text = offer.slot.text();
    const auto was_used = [&](const Rental& one) {  // A refused request is not a machine.
      return one.seat == seat && (one.id || !one.gone) && one.offer == text;
    };
    out = std::ranges::any_of(ledger_.rentals(), was_used) ? offer.extra_limit_usd : out;
  }
  return out;
}

std::optional<double> Rentals::limit_usd() const {
  if (!config_.usd_max) {
    return std::nullopt;
  }
  double out = *config_.usd_max;
  for (const auto& [seat, offers] : config_.offers) {
    out += extra_limit_usd(seat);
  }
  return out;
}

// A run that is cut off saves nothing more, and needs only the reserve for delivery and teardown.
StopCosts Rentals::stop_costs(double price, StopMode mode) const {
  const bool saves = mode == StopMode::kFinish;
  return {price, has_finished_ ? 0 : config_.last_download_usd,
          saves ? usd_of(price, time_to_save()) + stop_cost_.traffic_usd : 0,
          seconds(config_.reserve) / (saves ? 1 : 2)};
}

std::optional<double> Rentals::stop_at_usd() const {
  const std::optional<double> limit = limit_usd();
  return limit ? fleet::stop_at_usd(*limit, stop_costs(usd_h(), StopMode::kFinish)) : limit;
}

void Rentals::add_traffic(double usd) {
  record({.kind = "traffic", .usd = ledger_.traffic_usd() + usd});
  traffic_rate_ = {now_, measured_traffic_usd_h() + usd * 3600 / kTrafficWindowS};
}

double Rentals::measured_traffic_usd_h() const {
  return traffic_rate_.second * std::exp(-seconds(now_ - traffic_rate_.first) / kTrafficWindowS);
}

double Rentals::planned_traffic_usd_h() const {
  double out = config_.store_usd_h;
  for (const auto& [number, seat] : seats_) {
    out += seat.held ? held_.at(*seat.held).traffic_usd_h : 0;
  }
  return out;
}

// Traffic counts as planned, unless more than that was measured lately.
bool Rentals::is_over_budget(const PricedSlot& offer) {
  const double traffic =
      std::max(planned_traffic_usd_h() + offer.traffic_usd_h, measured_traffic_usd_h());
  return config_.usd_h_max && machines_usd_h() + price(offer) + traffic > *config_.usd_h_max + 1e-9;
}

// Only prices above their quotes can break it: a burst of traffic costs no island.
void Rentals::check_budget() {
  double kept = config_.head_usd_h + planned_traffic_usd_h();
  int islands = 0;
  Held* dearest = nullptr;
  for (const auto& [number, seat] : seats_) {
    if (seat.held && !held_.at(*seat.held).drain_until) {
      Held& held = held_.at(*seat.held);
      kept += rental(held).usd_h;
      islands += 1;
      dearest = dearest == nullptr || rental(held).usd_h > rental(*dearest).usd_h ? &held : dearest;
    }
  }
  if (dearest == nullptr || limit_ || kept <= config_.usd_h_max.value_or(kept) + 1e-9) {
    return;
  }
  const std::string why =
      strf("billed at {:.2f} $/h, but --budget is {:.2f}", kept, *config_.usd_h_max);
  if (islands > config_.islands_min) {
    decide(rental(*dearest).seat, "over_budget", why);
    stop(rental(*dearest).seat);
  } else {
    reach_limit(StopMode::kFinish, why);
  }
}

// Kept back of a limit for the last step and upload, with a quarter more for a slower link.
Nanos Rentals::time_to_save() const {
  Nanos of_nodes = 0;
  for (const auto& [index, held] : held_) {
    of_nodes = std::max(of_nodes, held.phase == Phase::kUp ? held.uploads.time_to_save() : 0);
  }
  return (stop_cost_.time + of_nodes) / 4 * 5;
}

std::optional<double> Rentals::seconds_to_limit() const {
  std::optional<double> left;
  if (config_.time_max) {
    left = seconds(*config_.time_max - (now_ - config_.began));
  }
  if (const std::optional<double> limit = limit_usd(); limit && usd_h() > 0) {
    const double spendable = fleet::stop_at_usd(*limit, stop_costs(0, StopMode::kNow));
    const double affordable = 3600 * (spendable - spent_usd()) / usd_h();
    left = std::min(left.value_or(affordable), affordable);
  }
  return left ? std::optional(std::max(0.0, *left)) : std::nullopt;
}

// The run is asked to finish while there is time to save, and is cut off when that is over. Saving
// gets at most half of a limit: the weights, which are sent first, need a third of its time.
void Rentals::check_limits(double more_usd_h, double more_limit_usd) {
  const std::optional<double> limit = limit_usd();
  for (const StopMode mode : {StopMode::kFinish, StopMode::kNow}) {
    const int part = mode == StopMode::kNow ? 2 : 1;
    const Nanos save_time = mode == StopMode::kNow ? 0 : time_to_save();
    if (limit && spent_usd() >= fleet::stop_at_usd(*limit + more_limit_usd,
                                                   stop_costs(usd_h() + more_usd_h, mode))) {
      reach_limit(mode, strf("--max-cost {:g} is reached", *limit));
    }
    if (config_.time_max && now_ - config_.began +
                                    std::min(config_.reserve, *config_.time_max / 4) / part +
                                    std::min(save_time, *config_.time_max / 2) >=
                                *config_.time_max) {
      reach_limit(mode, strf("--max-hours {:g} is reached", seconds(*config_.time_max) / 3600));
    }
  }
}

void Rentals::reach_limit(StopMode mode, const std::string& which) {
  if (limit_ == mode || limit_ == StopMode::kNow ||
      (mode == StopMode::kNow && now_ < config_.no_cut_off_before)) {
    return;
  }
  limit_ = mode;
  limit_since_ = now_;
  out_.emplace_back(event::Stop{mode, which});
  for (const auto& [number, seat] : seats_) {
    if (mode == StopMode::kNow) {  // also where the run is ending already, but slowly
      stop(number);
    }
  }
}

void Rentals::add_audit(const Slot& slot) {
  if (std::ranges::none_of(audits_,
                           [&](const Audit& audit) { return audit.slot.is_listed_with(slot); })) {
    audits_.push_back({slot, now_ + (config_.search ? 0 : config_.poll)});
  }
}

bool Rentals::is_clean(const Audit& audit) {
  return audit.clean >= (audit.slot.is_rented() ? 2 : 1);
}

void Rentals::advance_audits() {
  for (std::size_t index = 0; index < audits_.size(); ++index) {
    Audit& audit = audits_[index];
    const Nanos soon = audit.asked + (audit.slot.is_rented() ? config_.second_look : kSecond);
    if (!audit.busy && !is_clean(audit) && may_ask(audit.slot) &&
        now_ >= (closing_since_ ? soon : audit.due)) {
      audit.busy = true;
      audit.asked = now_;
      out_.emplace_back(Call{Call::Kind::kAudit, index, {config_.run + "-", audit.slot}});
    }
  }
}

void Rentals::audited(Audit& audit, const Answer& answer) {
  audit.busy = false;
  audit.due = now_ + (answer.error ? 1 : kPollsPerAudit) * config_.poll;
  audit.trouble = answer.error ? answer.error->what : "";
  bool empty = !answer.error;
  for (const Machine& machine : answer.machines) {
    const std::optional<MachineName> name = MachineName::parse(machine.name);
    if (!name || name->run != config_.run || !seats_.contains(name->seat)) {
      continue;
    }
    empty = false;
    if (!is_stray(audit, machine, answer)) {
      reprice(machine);
      continue;
    }
    const auto namesake = std::ranges::find(ledger_.rentals(), machine.name, &Rental::token);
    const std::size_t index = ledger_.rentals().size();
    record(
        {.kind = "stray",
         .who = name->seat,
         .attempt = name->attempt,
         .token = strf("{}#{}", machine.name, index),
         .what = audit.slot.text(),
         .reason = machine.id,
         .usd = machine.usd_h.value_or(namesake == ledger_.rentals().end() ? 0 : namesake->usd_h)});
    held_[index] = Held{index, audit.slot, Phase::kEnding};
  }
  const bool in_use = std::ranges::any_of(
      held_, [&](const auto& entry) { return entry.second.slot.is_listed_with(audit.slot); });
  audit.clean = empty && closing_since_ && !in_use ? audit.clean + 1 : 0;
}

// A spot price may move while the machine runs.
void Rentals::reprice(const Machine& machine) {
  for (auto& [index, held] : held_) {
    const Rental& one = rental(held);
    if (one.token == machine.name && one.id && !one.ending && machine.usd_h &&
        std::abs(*machine.usd_h - one.usd_h) > 1e-6) {
      standings_[one.offer].billed = machine.usd_h;
      record(held, {.kind = "priced", .usd = *machine.usd_h});
    }
  }
}

bool Rentals::is_stray(const Audit& audit, const Machine& machine, const Answer& answer) const {
  return std::ranges::none_of(ledger_.rentals(), [&](const Rental& one) {
    if (one.name() != machine.name || one.gone.value_or(audit.asked) < audit.asked) {
      return false;
    }
    // Ids of a list need not be written as those of a create: it is a double only beside ours.
    return one.id == machine.id || std::ranges::none_of(answer.machines, [&](const Machine& other) {
             return other.id == one.id;
           });
  });
}

bool Rentals::closed() const {
  return closing_since_ && out_.empty() &&
         (now_ - *closing_since_ >= config_.teardown ||
          (held_.empty() && std::ranges::all_of(audits_, is_clean)));
}

std::vector<std::string> Rentals::left() const {
  const auto because = [](const std::string& trouble) {
    return trouble.empty() ? "" : strf(" ({})", trouble);
  };
  std::vector<std::string> out;
  for (std::size_t index = 0; index < ledger_.rentals().size(); ++index) {
    if (const Rental& one = ledger_.rentals()[index]; !one.gone) {
      out.push_back(strf("{} on {}{}, id {}{}", one.name(), one.offer, console_of(one.offer),
                         one.id.value_or("unknown"),
                         because(held_.contains(index) ? held_.at(index).trouble : "")));
    }
  }
  for (const Audit& audit : audits_) {
    if (!is_clean(audit)) {
      out.push_back(strf("any machine named {}-* on {}{}", config_.run,
                         audit.slot.is_rented() ? audit.slot.cloud : audit.slot.text(),
                         because(audit.trouble)));
    }
  }
  return out;
}

}  // namespace yeto::fleet
