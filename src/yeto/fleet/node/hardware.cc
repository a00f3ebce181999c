// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/node/hardware.h"

#include <algorithm>
#include <cmath>
#include <span>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/fleet/catalogue/catalogue.h"

namespace yeto::fleet {
namespace {

constexpr double kSkewMaxS = 30;
constexpr double kSpareBytes = 2e8;

// The card all of whose words are in the name, with the most of them. Error correction takes up to
// a tenth of the memory that a card is sold with.
std::string card_of(std::string name, double memory_gib) {
  std::ranges::replace(name, ' ', '-');
  name = plain_name(name);
  // These have their full names as synonyms. An unknown member of a family counts as the family.
  for (const char* family : {"ascend-910b", "apple"}) {
    if (name.starts_with(family)) {
      const Card* const known = catalogue().card(name);
      return (known != nullptr ? known : catalogue().card(family))->name;
    }
  }
  const std::vector<std::string> said = split(name, '-');
  std::string out;
  for (const Card& card : catalogue().cards) {
    const bool named = std::ranges::all_of(split(card.name, '-'), [&](const std::string& word) {
      return std::ranges::count(said, word) > 0;
    });
    if (named && std::abs(card.memory_gb.value_or(0) - memory_gib) < 0.11 * memory_gib &&
        card.name.size() > out.size()) {
      out = card.name;
    }
  }
  return out.empty() && !name.starts_with("ascend") ? unlisted_gpu_name(memory_gib) : out;
}

std::string described(const Hardware::Gpu& gpu) {
  return strf("{} with {:.0f} GiB ({})", gpu.name, gpu.memory_gib,
              gpu.card.empty() ? "unknown" : gpu.card);
}

double major_of(const std::string& version) {
  return number_of(split(version, '.').front()).value_or(0);
}

Status check_cards(const Hardware& hardware, const Slot& slot) {
  const DeviceKind& device = slot_device(slot);
  std::vector<Hardware::Gpu> gpus = hardware.gpus;
  std::erase_if(gpus, [&](const Hardware::Gpu& gpu) {
    return slot_device({.gpu = gpu.card}).name != device.name && !gpu.card.empty();
  });
  if (std::ssize(gpus) < slot.count) {
    const std::string what =
        device.name == "mlx"
            ? "the machine is not a Mac with Apple silicon"
            : strf("{} shows {} {}, but the island needs {}", device.tool, gpus.size(),
                   device.name == "npu" ? "NPUs" : "GPUs", slot.count);
    return fail(ErrorCode::kNodeUnfit, what, "", strf("run {} on that machine", device.tool));
  }
  const Card& card = *catalogue().card(slot.gpu);
  for (const Hardware::Gpu& gpu : std::span(gpus).first(static_cast<std::size_t>(slot.count))) {
    const bool of_family = card.name == device.family && !gpu.card.empty();
    const bool goes_by_memory =
        slot.is_rented() ? slot.cloud == "modal" && !slot.has("exact") : device.name == "cuda";
    const bool is_enough =
        goes_by_memory && !gpu.card.empty() && gpu.memory_gib >= 0.9 * card.memory_gb.value_or(0) &&
        (!card.bf16 || is_unlisted_gpu(card.name) || catalogue().card(gpu.card)->bf16);
    if (gpu.card != card.name && !is_enough && !of_family) {
      return fail(ErrorCode::kNodeUnfit, strf("the GPU is {}, not {}", described(gpu), card.name),
                  "", "pass that GPU type in --gpu");
    }
    if (major_of(gpu.driver) < major_of(card.min_driver)) {
      return fail(ErrorCode::kNodeUnfit,
                  strf("the driver version is {}, but {} needs {} or newer", gpu.driver, card.name,
                       card.min_driver),
                  "", "install a newer driver");
    }
  }
  return Unit{};
}

}  // namespace

std::string probe_script() {
  std::string out = "date +%s; getconf _NPROCESSORS_ONLN; df -Pk . | awk 'NR == 2 { print $4 }'\n";
  for (const DeviceKind& device : device_kinds()) {
    out += device.probe.empty() ? "" : strf("({}) 2>/dev/null\n", device.probe);
  }
  return out + "true";
}

Result<Hardware> parse_hardware(const std::string& text) {
  const std::vector<std::string> lines = split(text, '\n');
  if (lines.size() < 3 || !number_of(lines[0]) || !number_of(lines[1]) || !number_of(lines[2])) {
    return fail(ErrorCode::kNodeUnfit, "unexpected output from date, getconf or df: " + text);
  }
  Hardware out{*number_of(lines[0]),
               static_cast<int>(std::clamp(*number_of(lines[1]), 1.0, 1e6)),
               1024 * *number_of(lines[2]),
               {}};
  for (const std::string& line : std::span(lines).subspan(3)) {
    if (std::vector<std::string> parts = split(line, ','); parts.size() == 3) {  // else a complaint
      std::erase(parts[1], ' ');
      std::erase(parts[2], ' ');
      const double memory_gib = number_of(parts[1]).value_or(0) / 1024;
      out.gpus.push_back({parts[0], memory_gib, parts[2], card_of(parts[0], memory_gib)});
    }
  }
  return out;
}

Result<Slot> slot_of(const Hardware& hardware) {
  for (const Hardware::Gpu& gpu : hardware.gpus) {
    if (gpu.card.empty() || gpu.card != hardware.gpus.front().card) {
      return fail(ErrorCode::kGpuUnknown, strf("the machine has {}", described(gpu)), "",
                  "pass --gpu to say which GPUs to train on");
    }
  }
  Slot out;
  out.gpu = hardware.gpus.empty() ? "cpu" : hardware.gpus.front().card;
  out.count =
      std::min(hardware.gpus.empty() ? hardware.cores : static_cast<int>(hardware.gpus.size()),
               catalogue().card(out.gpu)->per_node_max_at(out.cloud));
  return out;
}

Status preflight(const Hardware& hardware, const Slot& slot, double input_bytes, double ahead_s) {
  if (std::abs(ahead_s) > kSkewMaxS) {
    return fail(ErrorCode::kNodeUnfit, strf("the machine's clock is off by {:.0f} s", ahead_s), "",
                slot_device(slot).name == "mlx" ? "sudo sntp -sS time.apple.com"
                                                : "timedatectl set-ntp true");
  }
  if (hardware.disk_free_bytes < input_bytes + kSpareBytes) {
    return fail(ErrorCode::kNodeUnfit,
                strf("the disk has {} free, but {} are needed",
                     human_bytes(hardware.disk_free_bytes), human_bytes(input_bytes + kSpareBytes)),
                "", "free some space, or raise --disk-size");
  }
  return slot_device(slot).accelerator ? check_cards(hardware, slot) : Unit{};
}

}  // namespace yeto::fleet
