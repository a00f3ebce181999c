// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <map>

#include "yeto/base/files.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/json_text.h"
#include "yeto/fleet/run/outline.h"
#include "yeto/fleet/spec/flags_json.h"
#include "yeto/fleet/spec/run_spec.h"

namespace yeto::fleet {
namespace {

// The text of the key or value that begins at `from`, up to its separator; empty if it is cut off.
// Nothing inside is decoded: that is where the time of a whole record goes.
std::string_view value_at(std::string_view text, std::size_t from) {
  int depth = 0;
  for (std::size_t at = from; at < text.size(); ++at) {
    const char c = text[at];
    if (c <= ' ') {
      continue;
    }
    if (c == '"') {
      for (++at; at < text.size() && text[at] != '"'; ++at) {
        at += text[at] == '\\' ? 1 : 0;
      }
    } else if (c == '{' || c == '[') {
      ++depth;
    } else if (c == '}' || c == ']' ? depth-- == 0 : depth == 0 && (c == ',' || c == ':')) {
      return text.substr(from, at - from);
    }
  }
  return {};
}

// The texts of an object's members, by their keys. Throws for a key that is none.
std::map<std::string, std::string_view> members_of(std::string_view object) {
  std::map<std::string, std::string_view> out;
  for (std::size_t at = object.find('{'); at < object.size() && object[at] != '}';) {
    const std::string_view key = value_at(object, at + 1);
    const std::string_view value = value_at(object, at + key.size() + 2);
    out[parse_json(key).get<std::string>()] = value;
    at += key.size() + value.size() + 2;
  }
  return out;
}

// Decodes only what an outline needs of the text of a record's flags. Throws if that is damaged.
RunSpec outline_spec(std::string_view text) {
  Json needed = Json::object();
  for (const char* name : kOutlineFlags) {
    const std::string key = strf(R"("{}":)", name);  // Inside a text its quotes would be escaped.
    if (const std::size_t at = text.find(key); at != std::string_view::npos) {
      needed[name] = parse_json(value_at(text, at + key.size()));
    }
  }
  return run_spec_of(flags_from(needed));
}

}  // namespace

Result<RunOutline> read_outline(const RunPaths& paths) {
  const std::filesystem::path path = paths.newest_record();
  YETO_ASSIGN(const std::string text, read_json_text(path, std::size_t{1} << 26));
  RunOutline out;
  try {
    auto members = members_of(text);
    out.created_at = parse_json(members["created_at"]).get<double>();
    for (const Json& island : parse_json(members["islands"])) {
      const FleetSpec fleet = parse_fleet(island.at("slot").get<std::string>()).fleet;
      if (text_in(member(island, "spec"), "role") == "rollout") {
        out.rollout_islands.insert(static_cast<int>(out.names.size()));
      } else if (text_in(member(island, "spec"), "role") == "teacher") {
        out.teacher_island = static_cast<int>(out.names.size());
      }
      out.names.push_back(fleet.slots.empty() ? "" : fleet.slots.front().option("name"));
    }
    const RunSpec spec = outline_spec(members["flags"]);
    out.external_seats = std::min(spec.fleet.external_islands, kSlotsMax);
    out.exchange = spec.exchange;
    out.max_cost_usd = spec.limits.usd.value_or(0);
    out.kind = spec.job.kind;
  } catch (const Json::exception& problem) {
    return fail(ErrorCode::kDamaged, problem.what(), path.string(),
                "the file is corrupt or truncated; restore it from a backup");
  }
  return out;
}

}  // namespace yeto::fleet
