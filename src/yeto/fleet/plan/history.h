// SPDX-License-Identifier: Apache-2.0
// What earlier runs have shown, as numbers under keys. Plain values; the caller reads the runs.
// Slots are those that were rented: with region, zone and kind.
#pragma once

#include <map>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/fleet/plan/speed.h"
#include "yeto/fleet/spec/gpu.h"

namespace yeto::fleet {

// Equal for trainings that get a like share of a card's peak: "p33/s11/lora/none/native", with
// the powers of two that are nearest to parameters and row length.
std::string work_kind(const ModelShape& model, const TrainShape& train, std::string_view kernels);

// A figure and how many records it is the median of; 0: it is assumed.
struct Learned {
  double value = 0;
  int records = 0;
};

struct Reclaims {
  double rate_h = 0;
  double exposure_h = 0;  // for which such islands were held
  int events = 0;
};

// "aws/us-east-1", or the cloud alone.
struct Route {
  std::string from;
  std::string to;
};

struct History {
  std::map<std::string, std::vector<double>> records;

  // Each is of one life of an island. Figures that cannot be right are left out.
  void add_life(const Slot& slot, double hours, bool lost);
  void add_provision(const Slot& slot, double seconds);
  void add_setup(const Slot& slot, std::string_view work, double seconds);
  // Of the whole island, at several times of that life.
  void add_tflops(const Slot& slot, std::string_view work, std::vector<double> tflops);
  void add_link(const Route& route, const Link& link);

  // The mean of the Gamma posterior, of a prior that weighs as `prior.exposure_h` hours.
  Reclaims reclaims(const Slot& slot, const Reclaims& prior) const;
  Learned provision_s(const Slot& slot, double prior) const;
  Learned setup_s(const Slot& slot, std::string_view work, double prior) const;
  // Share of the peak, from three records on.
  Learned mfu(const Slot& slot, std::string_view work, double prior) const;
  Link link(const Route& route, const Link& prior) const;
  int link_records(const Route& route) const;
};

}  // namespace yeto::fleet
