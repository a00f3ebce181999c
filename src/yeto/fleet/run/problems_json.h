// SPDX-License-Identifier: Apache-2.0
// Templates keep the JSON library out of this header.
#pragma once

namespace yeto::fleet {

// The list "problems" of a status and of a summary.
template <class Json, class Problems>
Json problems_json(const Problems& problems) {
  Json out = Json::array();
  for (const auto& problem : problems) {
    out.push_back({{"code", problem.code},
                   {"island", problem.island ? Json(*problem.island) : Json()},
                   {"message", problem.message},
                   {"next", problem.next},
                   {"level", problem.level()},
                   {"public", problem.is_public}});
  }
  return out;
}

}  // namespace yeto::fleet
