// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/plan/history.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/fleet/plan/quantized_base.h"

namespace yeto::fleet {
namespace {

constexpr std::size_t kSpeedsMin = 3;

double median(std::vector<double> values) {
  std::sort(values.begin(), values.end());
  return (values[(values.size() - 1) / 2] + values[values.size() / 2]) / 2;
}

void add(History& to, const std::string& key, double value) {
  if (value > 0 && std::isfinite(value)) {
    to.records[key].push_back(value);
  }
}

std::vector<double> values_of(const History& history, const std::string& key) {
  const auto found = history.records.find(key);
  return found == history.records.end() ? std::vector<double>{} : found->second;
}

Learned learned(const std::vector<double>& values, double prior, std::size_t least = 1) {
  return values.size() < least ? Learned{prior, 0}
                               : Learned{median(values), static_cast<int>(values.size())};
}

std::string pool_key(const char* what, const Slot& slot) {
  return strf("{} {}/{}/{} {} {}", what, slot.cloud, slot.region, slot.zone, slot.gpu,
              slot.has("spot") ? "spot" : "on-demand");
}

std::string provision_key(const Slot& slot) {
  return strf("provision_s {}/{}", slot.cloud, slot.region);
}

// Of the work only the model's size counts.
std::string setup_key(const Slot& slot, std::string_view work) {
  return strf("setup_s {} {}", slot.cloud, work.substr(0, work.find('/')));
}

// Between several nodes the cloud's network decides too.
std::string mfu_key(const Slot& slot, std::string_view work) {
  return strf("mfu {} {} {}", slot.gpu, work, slot.nodes > 1 ? slot.cloud : "one-node");
}

std::string link_key(const char* what, const Route& route) {
  return strf("{} {} {}", what, route.from, route.to);
}

}  // namespace

std::string work_kind(const ModelShape& model, const TrainShape& train, std::string_view kernels) {
  return strf("p{:.0f}/s{:.0f}/{}/{}/{}", std::log2(model.parameters), std::log2(train.seq_len),
              train.full ? "full" : "lora", base_format_key(model, train), kernels);
}

void History::add_life(const Slot& slot, double hours, bool lost) {
  add(*this, pool_key("hours", slot), hours);
  add(*this, pool_key("lost", slot), lost ? 1 : 0);
}

void History::add_provision(const Slot& slot, double seconds) {
  add(*this, provision_key(slot), seconds);
}

void History::add_setup(const Slot& slot, std::string_view work, double seconds) {
  add(*this, setup_key(slot, work), seconds);
}

void History::add_tflops(const Slot& slot, std::string_view work, std::vector<double> tflops) {
  const Card* const card = catalogue().card(slot.gpu);
  const double peak = card == nullptr ? 0 : slot.nodes * slot.count * card->tflops.value_or(0);
  if (const double usual = tflops.empty() ? 0 : median(std::move(tflops)); usual < peak) {
    add(*this, mfu_key(slot, work), usual / peak);
  }
}

void History::add_link(const Route& route, const Link& link) {
  add(*this, link_key("up_bit_s", route), link.up_bit_s);
  add(*this, link_key("down_bit_s", route), link.down_bit_s);
  add(*this, link_key("rtt_s", route), link.round_trip_s);
}

Reclaims History::reclaims(const Slot& slot, const Reclaims& prior) const {
  const std::vector<double> lives = values_of(*this, pool_key("hours", slot));
  const double hours = std::accumulate(lives.begin(), lives.end(), 0.0);
  const auto events = static_cast<int>(values_of(*this, pool_key("lost", slot)).size());
  return {(prior.rate_h * prior.exposure_h + events) / (prior.exposure_h + hours), hours, events};
}

Learned History::provision_s(const Slot& slot, double prior) const {
  return learned(values_of(*this, provision_key(slot)), prior);
}

Learned History::setup_s(const Slot& slot, std::string_view work, double prior) const {
  return learned(values_of(*this, setup_key(slot, work)), prior);
}

Learned History::mfu(const Slot& slot, std::string_view work, double prior) const {
  return learned(values_of(*this, mfu_key(slot, work)), prior, kSpeedsMin);
}

Link History::link(const Route& route, const Link& prior) const {
  return {learned(values_of(*this, link_key("up_bit_s", route)), prior.up_bit_s).value,
          learned(values_of(*this, link_key("down_bit_s", route)), prior.down_bit_s).value,
          learned(values_of(*this, link_key("rtt_s", route)), prior.round_trip_s).value};
}

int History::link_records(const Route& route) const {
  return static_cast<int>(values_of(*this, link_key("up_bit_s", route)).size());
}

}  // namespace yeto::fleet
