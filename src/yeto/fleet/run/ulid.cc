// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/run/ulid.h"

#include <algorithm>
#include <array>
#include <cctype>
#include <cstdint>

#include "yeto/base/clock.h"
#include "yeto/base/rng.h"

namespace yeto::fleet {

std::string make_ulid() {
  std::array<std::uint8_t, 26> random{};
  random_bytes(random);
  const auto millis = static_cast<std::uint64_t>(wall_now() * 1000);
  std::string out;
  for (std::size_t digit = 0; digit < random.size(); ++digit) {  // The first ten are the time.
    const std::uint64_t bits = digit < 10 ? millis >> (5 * (9 - digit)) : random[digit];
    out += "0123456789ABCDEFGHJKMNPQRSTVWXYZ"[bits & 31];
  }
  return out;
}

std::string run6(std::string_view run_id) {
  std::string out(run_id.substr(run_id.size() > 6 ? run_id.size() - 6 : 0));
  std::transform(out.begin(), out.end(), out.begin(),
                 [](unsigned char c) { return static_cast<char>(std::tolower(c)); });
  return out;
}

std::string machine_prefix(std::string_view name, std::string_view run_id) {
  constexpr std::size_t kNameMax = 20;
  std::string out = !name.empty() && name[0] >= '0' && name[0] <= '9' ? "r" : "";
  for (const char c : name.substr(0, kNameMax - out.size())) {
    const auto letter = static_cast<unsigned char>(c);
    out += std::isalnum(letter) != 0 ? static_cast<char>(std::tolower(letter)) : '-';
  }
  return out + "-" + run6(run_id);
}

}  // namespace yeto::fleet
