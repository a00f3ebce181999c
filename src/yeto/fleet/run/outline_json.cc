// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <nlohmann/json.hpp>

#include "yeto/base/files.h"
#include "yeto/fleet/run/outline.h"
#include "yeto/fleet/spec/gpu.h"

namespace yeto::fleet {
namespace {

using Json = nlohmann::json;

// The text of the key or value that begins at `from`, up to its separator; empty if it is cut off.
// Nothing inside is decoded: that is where the time of a whole record goes.
std::string_view value_at(std::string_view text, std::size_t from) {
  int depth = 0;
  bool quoted = false;
  for (std::size_t at = from; at < text.size(); ++at) {
    const char c = text[at];
    if (quoted) {
      at += c == '\\' ? 1 : 0;
      quoted = c != '"';
    } else if (c == '"') {
      quoted = true;
    } else if (c == '{' || c == '[') {
      ++depth;
    } else if (c == '}' || c == ']' ? depth-- == 0 : depth == 0 && (c == ',' || c == ':')) {
      return text.substr(from, at - from);
    }
  }
  return {};
}

// The text of a member of an object; empty if there is none. `quoted_key` has its quotes.
std::string_view member(std::string_view object, std::string_view quoted_key) {
  for (std::size_t at = object.find('{'); at < object.size();) {
    const std::string_view key = value_at(object, at + 1);
    const std::string_view value = value_at(object, at + key.size() + 2);
    if (value.empty() || key.find(quoted_key) != key.npos) {
      return value;
    }
    at += key.size() + value.size() + 2;
  }
  return {};
}

}  // namespace

Result<RunOutline> read_outline(const RunPaths& paths) {
  YETO_ASSIGN(const std::string text, read_text_file(paths.run_json(), std::size_t{1} << 26));
  RunOutline out;
  try {
    out.created_at = Json::parse(member(text, R"("created_at")")).get<double>();
    for (const Json& island : Json::parse(member(text, R"("islands")"))) {
      const FleetSpec fleet = parse_fleet(island.at("slot").get<std::string>()).fleet;
      out.names.push_back(fleet.slots.empty() ? "" : fleet.slots.front().option("name"));
    }
    const std::string_view seats = member(member(text, R"("flags")"), R"("external-learners")");
    if (!seats.empty()) {
      const Json count = Json::parse(Json::parse(seats).at("text").get<std::string>());
      out.external_seats = static_cast<int>(std::clamp<double>(count.get<double>(), 0, kSlotsMax));
    }
  } catch (const Json::exception& problem) {
    return fail(ErrorCode::kDamaged, problem.what(), paths.run_json().string(),
                "the file was changed or cut; restore it");
  }
  return out;
}

}  // namespace yeto::fleet
